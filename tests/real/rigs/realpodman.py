"""podman 5 with netavark on a lab host."""

from contextlib import contextmanager

from tests.real.rigs import conda
from tests.real.rigs.realtools import NAME as IMAGE
from tests.real.rigs.runtimehost import runtime_host

CONTAINERS_CONF = """
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "crun"
runtimes.crun = ["{prefix}/bin/crun"]
conmon_path = ["{prefix}/bin/conmon"]
helper_binaries_dir = ["{prefix}/lib/podman", "{prefix}/bin"]
infra_image = "{image}"
[network]
firewall_driver = "nftables"
network_config_dir = "/etc/containers/networks"
"""
STORAGE_CONF = """
[storage]
driver = "vfs"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
"""
ENVIRONMENT = {  # conda-forge's build looks for these files in its own prefix
    "CONTAINERS_CONF": "/etc/containers/containers.conf",
    "CONTAINERS_STORAGE_CONF": "/etc/containers/storage.conf",
    "CONTAINERS_REGISTRIES_CONF": "/dev/null",
}


@contextmanager
def podman_host(host, image):
    """Yield a RuntimeHost on which podman is configured and has the image."""
    prefix = conda.install("podman", "podman=5.8", "netavark=1.17", "crun")
    with runtime_host(host, prefix / "bin", **ENVIRONMENT) as on:
        on("rm -rf /etc/containers; mount -t cgroup2 -o ro none /sys/fs/cgroup")
        on.write(ENVIRONMENT["CONTAINERS_CONF"], CONTAINERS_CONF.format(prefix=prefix, image=IMAGE))
        on.write(ENVIRONMENT["CONTAINERS_STORAGE_CONF"], STORAGE_CONF)
        on.write("/etc/containers/policy.json", '{"default": [{"type": "insecureAcceptAnything"}]}')
        on(f"podman load -q -i {image.archive}")
        yield on
