"""Real Kubernetes on a lab: the control plane on the first host, kubelet and containerd on the others.

The control plane runs as plain processes, so no image is pulled. There is no scheduler: pods name their node.
"""

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import conda
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from realtools import NAME as IMAGE
from realtools import Image

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for

VERSION = "1.34"
POD_CIDRS = ("10.244.0.0/20", "fd00:244::/64")
SERVICE_CIDRS = ("10.96.0.0/16", "fd00:96::/112")
START_S = 300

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


def check(argv: list[str], stdin: str = "") -> str:
    """Run a command and return its output. It must succeed."""
    done = subprocess.run(
        argv, input=stdin, capture_output=True, text=True, timeout=START_S + 30, check=False
    )
    assert done.returncode == 0, f"{' '.join(argv)}: {done.stdout}{done.stderr}"
    return done.stdout


class Kubernetes:
    """The cluster. `stack` stops everything that is started here. Logs are in `folder`."""

    def __init__(self, lab: Lab, folder: Path, stack: ExitStack) -> None:
        packages = (f"kubernetes-{part}={VERSION}" for part in ("server", "node", "client"))
        self.bin = conda.install("kubernetes", "etcd", *packages) / "bin"
        self.lab = lab
        self.control, *self.nodes = lab.hosts
        self.folder = folder
        self.kubeconfig = folder / "kubeconfig"
        self._stack = stack

    def start(self, image: Image) -> None:
        """Start the control plane and the nodes, and wait until the nodes are Ready."""
        self._start_control_plane()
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
    def _process(self, host: Host, name: str, argv: list[str]) -> Iterator[subprocess.Popen]:
        with (
            (self.folder / f"{host.name}-{name}.log").open("ab") as log,
            subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=host.environment()
            ) as process,
        ):
            try:
                yield process
            finally:
                process.kill()

    def _start_control_plane(self) -> None:
        host, token = self.control, secrets.token_hex(16)
        tokens, key = self.folder / "tokens.csv", self.folder / "service-account.key"
        tokens.write_text(f"{token},admin,admin,system:masters\n")
        private = ec.generate_private_key(ec.SECP256R1())
        key.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
        server = {"server": f"https://{host.address}:6443", "insecure-skip-tls-verify": True}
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
        start(
            "kube-apiserver",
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
        ready = self.kubectl_argv("get", "--raw=/readyz")
        check(["timeout", str(START_S), "sh", "-c", 'until "$@"; do sleep 1; done', "sh", *ready])
        start(
            "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig}",
            "--controllers=endpointslice",
            "--leader-elect=false",
            "--secure-port=0",
        )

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
            f"ctr --connect-timeout={START_S}s --namespace=k8s.io images import {image.archive}",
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
