# Traefik's certificates. Add an entry for each one: Traefik picks the certificate that matches the host name.
tls:
  certificates:
    - certFile: /etc/traefik/tls/cert.pem
      keyFile: /etc/traefik/tls/key.pem
