"""An HTTPS server on loopback that answers like the API server of a Kubernetes cluster without objects.

    python3 kubeapi.py FOLDER PORT

FOLDER has the files of `write_files`. The accepted token is read from it for each request.
"""

import base64
import datetime
import json
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_address
from pathlib import Path
from socketserver import ThreadingTCPServer

WATCH_S = 6


def write_files(folder, token):
    """Write a CA without keyUsage, as older MicroK8s has, a key and certificate for 127.0.0.1, and the token."""
    # Imported here, because the server also runs on hosts that have only the standard library.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name, day = x509.Name.from_rfc4514_string("CN=kubernetes"), datetime.timedelta(1)
    authority = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    subject = x509.Name.from_rfc4514_string("CN=apiserver")
    certificate = (
        x509.CertificateBuilder(name, subject, key.public_key(), 2, now - day, now + day)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    folder.mkdir()
    (folder / "ca.crt").write_bytes(authority.public_bytes(Encoding.PEM))
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (folder / "server.pem").write_bytes(private + certificate.public_bytes(Encoding.PEM))
    (folder / "token").write_text(token)


def secret(folder):
    """Return the ServiceAccount's Secret, as kubectl prints it."""
    data = {name: base64.b64encode((folder / name).read_bytes()).decode() for name in ("ca.crt", "token")}
    return json.dumps({"kind": "Secret", "data": data})


class Server(ThreadingTCPServer):
    """Unlike HTTPServer, it listens without first looking up its own name, which hangs on a host without DNS."""

    allow_reuse_address = True
    daemon_threads = True


def server(folder, port=0):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            valid = self.headers["Authorization"] == f"Bearer {(folder / 'token').read_text()}"
            self.send_response(200 if valid else 401)
            self.end_headers()
            if valid and "watch=" in self.path:
                time.sleep(WATCH_S)
            else:
                self.wfile.write(b'{"metadata": {"resourceVersion": "1"}, "items": []}')

    made = Server(("127.0.0.1", port), Handler)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.pem")
    made.socket = context.wrap_socket(made.socket, server_side=True)
    return made


if __name__ == "__main__":
    server(Path(sys.argv[1]), int(sys.argv[2])).serve_forever()
