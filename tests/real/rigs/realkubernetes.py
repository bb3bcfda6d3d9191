"""Real Kubernetes on a lab: the control plane on the first host, kubelet and containerd on the others.

The control plane runs as plain processes, so no image is pulled. There is no scheduler: pods name their node.
"""

import http.client
import json
import secrets
import select
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.daemon import tail
from meshctl.lab.host import Host, wait_for
from tests.real.rigs import conda
from tests.real.rigs.podprobes import inside
from tests.real.rigs.realtools import NAME as IMAGE
from tests.real.rigs.realtools import Image
from tests.support.crashes import daemons

VERSION = "1.34"
POD_CIDRS = ("10.244.0.0/20", "fd00:244::/64")
SERVICE_CIDRS = ("10.96.0.0/16", "fd00:96::/112")
START_S = 300
CERTIFICATE = "/run/apiserver/apiserver.crt"  # made by the API server, together with its own authority

KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
"""kubelet insists on these machine-wide values, so it is shown ordinary files that hold them."""

CONTAINERD = f"""
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
restrict_oom_score_adj = true
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/opt/cni/bin"
conf_dir = "/etc/cni/net.d"
"""


def addresses(host: Host) -> list[str]:
    """Return a host's IPv4 and IPv6 address on the LAN."""
    return [wires.address(host.number, family) for family in (4, 6)]


def check(argv: list[str], stdin: str = "", host: Host | None = None) -> str:
    """Run a command, in the environment of `host` if given, and return its output. It must succeed."""
    done = subprocess.run(
        argv,
        env=host and host.environment(),
        input=stdin,
        capture_output=True,
        text=True,
        timeout=START_S + 30,
        check=False,
    )
    assert done.returncode == 0, f"{' '.join(argv)}: {done.stdout}{done.stderr}"
    return done.stdout


@contextmanager
def running(lab: Lab, image: Image, folder: Path) -> Iterator["Kubernetes"]:
    """Set up the pod network as docs/runtimes/kubernetes.md says, and run a cluster on it."""

    def plugins_check(node):
        (found,) = [each for each in node.get("doctor") if each["check"] == "Kubernetes plugins"]
        return found

    with ExitStack() as stack:
        made = Kubernetes(lab, folder, stack)
        subnets = (f"--subnet={cidr}" for cidr in POD_CIDRS)
        made.control.json("network", "create", "pods", "--kubernetes", *subnets)
        for node in made.nodes:
            node.wait_network("pods")
            check(node.argv("rm", "-rf", "/etc/cni", "/opt/cni"))  # the node's copy of this machine's
            node.json("cni", "install", "--network", "pods")
            check(node.argv("sh", "-c", plugins_check(node)["remedy"]))  # no pod starts without loopback
            assert plugins_check(node)["state"] == "ok"
        try:
            made.start(image)
        except AssertionError as error:
            logs = (f"--- {log.name}\n{tail(log)}" for log in sorted(folder.glob("*.log")))
            raise AssertionError("\n".join([str(error), *logs])) from None
        yield made


class Kubernetes:
    """The cluster. `stack` stops everything that is started here. Logs are in `folder`."""

    def __init__(self, lab: Lab, folder: Path, stack: ExitStack) -> None:
        packages = (f"kubernetes-{part}={VERSION}" for part in ("server", "node", "client"))
        self.bin = conda.install("kubernetes", "etcd=3.4", *packages) / "bin"
        self.lab = lab
        self.control, *self.nodes = lab.hosts
        self.folder = folder
        self.kubeconfig = folder / "kubeconfig"
        self.server = f"https://{self.control.address}:6443"
        self.watchers: dict[str, subprocess.Popen] = {}  # each node's latest NetworkPolicy watcher
        self._stack = stack
        self._token = secrets.token_hex(16)
        self._connection: http.client.HTTPSConnection | None = None
        self._api_server = stack.enter_context(ExitStack())
        self._api_server_flags: tuple[str, ...] = ()

    def start(self, image: Image) -> None:
        """Start the control plane and the nodes, and wait until the nodes are Ready."""
        self.start_control_plane()
        for node in self.nodes:
            self._start_node(node, image)
        for node in self.nodes:
            self.kubectl("wait", f"node/{node.name}", "--for=create", f"--timeout={START_S}s")
        self.kubectl("wait", "nodes", "--all", "--for=condition=Ready", f"--timeout={START_S}s")

    def kubectl_argv(self, *args: str) -> list[str]:
        own = (f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.folder / 'cache'}")
        return self.control.argv(str(self.bin / "kubectl"), *own, *args)

    def kubectl(self, *args: str, stdin: str = "") -> str:
        return check(self.kubectl_argv(*args), stdin)

    def create(self, *objects: dict) -> None:
        items = [{"apiVersion": "v1", **each} for each in objects]
        self.kubectl(
            "create", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        )

    def call(self, method: str, path: str, body: object = None) -> dict:
        """Make a request as the administrator. It must succeed. This is far cheaper than kubectl."""
        if self._connection is None or select.select([self._connection.sock], [], [], 0)[0]:  # or was closed
            authority = check(self.control.argv("cat", CERTIFICATE))
            context = ssl.create_default_context(cadata=authority)
            self._connection = http.client.HTTPSConnection(
                self.control.address, 6443, timeout=60, context=context
            )
            self._stack.callback(self._connection.close)
            with inside(f"/run/netns/{self.control.ns}"):
                self._connection.connect()
            self._connection.auto_open = False  # it would reconnect from this machine's own namespace
        kind = "application/json-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        self._connection.request(method, path, body and json.dumps(body), headers)
        response = self._connection.getresponse()
        document = json.load(response)
        assert response.status < 300, f"{method} {path}: {document}"
        return document

    def network_namespace(self, pod: dict) -> str:
        """Return the path of a running pod's network namespace."""
        container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
        cgroups = Path(_hierarchies()[0][0], f"{self.lab.id}-{pod['spec']['nodeName']}")
        (processes,) = cgroups.glob(f"**/{container}/cgroup.procs")
        return f"/proc/{processes.read_text().split()[0]}/ns/net"

    def enforce_policies(self) -> None:
        """Apply the manifest and set up every node, as docs/runtimes/kubernetes.md says."""
        self.kubectl("apply", "-f", "-", stdin=self.control.meshctl("kubernetes", "manifest").stdout)
        path = "/api/v1/namespaces/kube-system/secrets/meshd"
        wait_for("the Secret has its token", START_S, lambda: "data" in self.call("GET", path))
        secret = self.kubectl("-n", "kube-system", "get", "secret", "meshd", "-o", "json")
        for node in self.nodes:
            if node.name not in self.watchers:
                self._stack.enter_context(self.socket_unit(node))
            check(node.argv("meshctl", "kubernetes", "setup", "--server", self.server, "-"), secret, node)

    @contextmanager
    def socket_unit(self, node: Host) -> Iterator[None]:
        """Do what meshd-kubernetes.socket does: start the watcher whenever the daemon waits for it."""
        ending = threading.Event()

        def activate() -> None:
            argv = node.argv("meshd", "--kubernetes-watcher", "/etc/meshd-kubernetes")
            while not ending.is_set():
                if select.select([listener], [], [], 0.2)[0]:
                    with self._process(node, "watcher", argv, listener) as self.watchers[node.name]:
                        while self.watchers[node.name].poll() is None and not ending.wait(0.2):
                            pass

        with socket.socket(socket.AF_UNIX) as listener:
            path = node.dir / "run" / "kubernetes.sock"
            listener.bind(str(path))
            path.chmod(0o666)
            listener.listen()
            thread = threading.Thread(target=activate)
            thread.start()
            try:
                yield
            finally:
                ending.set()
                thread.join()
                path.unlink()

    @contextmanager
    def api_server_down(self) -> Iterator[None]:
        """Kill the API server, and start it again afterwards."""
        self._api_server.close()
        try:
            yield
        finally:
            self._start_api_server()

    @contextmanager
    def proxy(self, mode: str, *, cluster_cidr: bool) -> Iterator[None]:
        """Run kube-proxy on every node, and remove its rules afterwards."""
        config = self._write(
            "proxy.json",
            kind="KubeProxyConfiguration",
            apiVersion="kubeproxy.config.k8s.io/v1alpha1",
            clientConnection={"kubeconfig": str(self.kubeconfig)},
            mode=mode,
            clusterCIDR=",".join(POD_CIDRS) if cluster_cidr else "",
            conntrack={"maxPerCore": 0},  # the limit is the whole machine's
            oomScoreAdj=0,
        )
        program = str(self.bin / "kube-proxy")
        with ExitStack() as stack:
            for node in self.nodes:
                stack.callback(node.run, program, "--cleanup")
                stack.enter_context(self._process(node, "proxy", node.argv(program, f"--config={config}")))
            yield

    def _write(self, name: str, /, **document: object) -> Path:
        path = self.folder / name
        path.write_text(json.dumps(document))
        return path

    @contextmanager
    def _process(
        self, host: Host, name: str, argv: list[str], stdin=subprocess.DEVNULL
    ) -> Iterator[subprocess.Popen]:
        with (
            (self.folder / f"{host.name}-{name}.log").open("ab") as log,
            subprocess.Popen(argv, stdin=stdin, stdout=log, stderr=log, env=host.environment()) as process,
        ):
            if name == "watcher":
                daemons.watch_log(Path(log.name))
            try:
                yield process
            finally:
                process.kill()

    def start_control_plane(self) -> None:
        host, token = self.control, self._token
        tokens, key = self.folder / "tokens.csv", self.folder / "service-account.key"
        tokens.write_text(f"{token},admin,admin,system:masters\n")
        private = ec.generate_private_key(ec.SECP256R1())
        key.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
        server = {"server": self.server, "insecure-skip-tls-verify": True}
        self._write(
            self.kubeconfig.name,
            clusters=[{"name": "lab", "cluster": server}],
            users=[{"name": "admin", "user": {"token": token}}],
            contexts=[{"name": "lab", "context": {"cluster": "lab", "user": "admin"}}],
            **{"current-context": "lab"},
        )

        def start(program: str, *flags: str) -> None:
            self._stack.enter_context(
                self._process(host, program, host.argv(str(self.bin / program), *flags))
            )

        etcd = "http://127.0.0.1:2379"
        start(
            "etcd", "--data-dir=/run/etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"
        )
        self._api_server_flags = (
            "--authorization-mode=RBAC",
            f"--etcd-servers={etcd}",
            f"--advertise-address={host.address}",
            "--cert-dir=/run/apiserver",
            f"--token-auth-file={tokens}",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-cluster-ip-range={','.join(SERVICE_CIDRS)}",
            "--kubelet-preferred-address-types=InternalIP",
            "--disable-admission-plugins=ServiceAccount",
        )
        self._start_api_server()
        start(
            "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig}",
            "--controllers=endpointslice,serviceaccount-token",
            f"--service-account-private-key-file={key}",
            f"--root-ca-file={CERTIFICATE}",
            "--leader-elect=false",
            "--secure-port=0",
        )

    def _start_api_server(self) -> None:
        argv = self.control.argv(str(self.bin / "kube-apiserver"), *self._api_server_flags)
        self._api_server.enter_context(self._process(self.control, "kube-apiserver", argv))
        ready = self.kubectl_argv("get", "--raw=/readyz")
        check(["timeout", str(START_S), "sh", "-c", 'until "$@"; do sleep 1; done', "sh", *ready])

    def _start_node(self, node: Host, image: Image) -> None:
        """Start containerd and kubelet in a PID namespace, whose end takes shims, pods and mounts along."""
        cgroup = f"{self.lab.id}-{node.name}"
        self._stack.enter_context(_cgroups(cgroup))
        containerd = self.folder / "containerd.toml"
        containerd.write_text(CONTAINERD)
        kubelet = self._write(
            f"{node.name}-kubelet.json",
            kind="KubeletConfiguration",
            apiVersion="kubelet.config.k8s.io/v1beta1",
            authentication={"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            authorization={"mode": "AlwaysAllow"},
            containerRuntimeEndpoint="unix:///run/containerd/containerd.sock",
            cgroupRoot=f"/{cgroup}",
            # The machine is not kubelet's own: it must accept it as it is, and change nothing.
            protectKernelDefaults=True,
            failSwapOn=False,
            failCgroupV1=False,
            enforceNodeAllocatable=[],
            localStorageCapacityIsolation=False,
            evictionHard={"memory.available": "1Mi"},
            imageGCHighThresholdPercent=100,
            maxOpenFiles=0,
            oomScoreAdj=0,
        )
        script = [
            "mount -t tmpfs node /sys/fs/cgroup",
            *(
                f"mkdir -p {path}; mount -t {kind} -o {flags} node {path}"
                for path, kind, flags in _hierarchies()
            ),
            "for path in /run/netns /var/lib/containerd /var/lib/kubelet /var/log; do",
            "  mkdir -p $path; mount -t tmpfs node $path",
            "done",
            *(
                f"file=$(mktemp -p /run); echo {value} >$file; mount --bind $file /proc/sys/{name}"
                for name, value in KUBELET_SYSCTLS.items()
            ),
            "mount --make-rshared /",
            f"containerd --config={containerd} &",
            # ctr gives up at once on a socket that exists but does not listen yet.
            f"timeout {START_S} sh -c 'until ctr version; do sleep 0.5; done'",
            f"ctr --namespace=k8s.io images import {image.archive}",
            (
                f"{self.bin}/kubelet --config={kubelet} --kubeconfig={self.kubeconfig} "
                f"--node-ip={','.join(addresses(node))}"
            ),
        ]
        unshare = ("unshare", "--mount", "--pid", "--ipc", "--mount-proc", "--kill-child")
        self._stack.enter_context(
            self._process(node, "node", node.argv(*unshare, "sh", "-euc", "\n".join(script)))
        )


def _hierarchies() -> list[tuple[str, str, str]]:
    """Return the machine's cgroup mounts as (path, file system, options)."""
    mounts = (line.split()[1:4] for line in Path("/proc/self/mounts").read_text().splitlines())
    return [
        (path, kind, flags)
        for path, kind, flags in mounts
        if kind in ("cgroup", "cgroup2") and path.startswith("/sys/fs/cgroup")
    ]


@contextmanager
def _cgroups(name: str) -> Iterator[None]:
    """Create a cgroup in every hierarchy, and remove it with its children once their processes have ended."""
    roots = [Path(path, name) for path, _, _ in _hierarchies()]

    def removed() -> bool:
        with suppress(OSError):  # busy
            for root in filter(Path.exists, roots):
                for group in sorted(root.glob("**/"), reverse=True):
                    group.rmdir()
        return not any(map(Path.exists, roots))

    try:
        for root in roots:
            root.mkdir()
            for setting in ("cpuset.cpus", "cpuset.mems") if root.parent.name == "cpuset" else ():
                (root / setting).write_text((root.parent / setting).read_text())
        yield
    finally:
        wait_for(f"cgroup {name} is removed", START_S, removed)
