"""The package on a stand-in for Ubuntu 26.04: booted Debian testing, with sudo-rs and the Rust coreutils."""

import subprocess

import pytest

from meshctl.lab import wires
from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import UNIT_S, VERSION, ask, form, install, pinged, wait_alive, wait_ready
from tests.real.rigs.realdocker import image

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

# Debian testing's base system lacks mount, which the rig's unit for the boot id needs.
PACKAGES = (
    "mount",
    "docker.io",
    "docker-cli",
    "docker-compose",
    "openssh-client",
    "openssh-server",
    "sudo-rs",
    "rust-coreutils",
)
SUDOERS = (
    'Defaults secure_path="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"\ndeploy ALL=(ALL:ALL) ALL\n'
)
PASSWORD = "two words $HOME"
PROMPT = "password for sudo on"
FOLDER = "/home/deploy/shop"
AS_USER = ("runuser", "-u", "deploy", "--")
ON_TERMINAL = "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(['sh', '-c', sys.argv[1]])))"
MAKE_KEY = """
cd; mkdir .ssh
ssh-keyscan host2 >.ssh/known_hosts
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
cat .ssh/id_ed25519.pub
"""
COMMAND_S = 300
PROJECT = """
x-server: &server {image: box, init: true, command: httpd -f -h /www, volumes: ["./index.html:/www/index.html:ro"]}
services: {web: *server, api: *server}
"""
PLACEMENT = 'default = "host1"\n[services]\napi = "host2"\n'


def prepare(host):
    rust = host.root / "usr/lib/cargo/bin"
    for program in (rust / "sudo", *(rust / "coreutils").iterdir()):
        link = host.root / "usr/bin" / program.name
        link.unlink(missing_ok=True)
        link.symlink_to("/" / program.relative_to(host.root))
    host.use_cgroup_v2()
    host.add_disk("/var/lib/docker")
    host.write("/etc/sudoers", SUDOERS, 0o440)
    host.write("/etc/resolv.conf", f"nameserver {wires.address(wires.GATEWAY_NUMBER)}\n")
    host.write(
        "/etc/hosts", "127.0.0.1 localhost\n" + "".join(f"{wires.address(n)} host{n}\n" for n in (1, 2))
    )


@pytest.fixture(scope="module")
def hosts(packages):
    lan = BootedLan(2, PACKAGES, prepare, release="forky")
    try:
        form(lan, packages[VERSION])
        yield lan.hosts
    finally:
        lan.remove()


def run_on_terminal(host, line, *passwords):
    """Run a line as the ordinary user, answer one prompt with each password, and return the output."""
    screen = host.console.with_name("screen")
    command = host.argv(*AS_USER, "python3", "-c", ON_TERMINAL, f"cd {FOLDER} && {line}")
    with (
        screen.open("w") as output,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output, bufsize=0) as process,
    ):
        try:
            for answered, password in enumerate(passwords):

                def is_asked(answered=answered):
                    assert process.poll() is None, screen.read_text()
                    return screen.read_text().count(PROMPT) > answered

                wait_for("the prompt", is_asked, COMMAND_S)
                process.stdin.write(f"{password}\n".encode())
            assert process.wait(COMMAND_S) == 0, screen.read_text()
        finally:
            process.kill()
    return screen.read_text()


def test_the_package_installs_and_a_reinstallation_loses_no_packet(hosts, packages, record_property):
    first, second = hosts
    versions = first.sh(
        "sudo --version; stat --version | head -n1; systemctl --version | head -n1; python3 -V"
    )
    record_property("figure", f"stand-in for Ubuntu: {', '.join(versions.splitlines())}")
    assert "sudo-rs" in versions
    assert "uutils" in versions
    with pinged(second, first):
        first.put(packages[VERSION], "/root/meshd.deb")
        assert "Setting up meshd" in first.sh("apt-get install -y --reinstall /root/meshd.deb")
        wait_ready(first)
    for host in hosts:
        assert ask(host, "status")["health"] == []
        assert "meshd" not in host.sh("systemctl --failed")


def test_an_ordinary_user_deploys_after_a_wrong_password_and_names_resolve(hosts, tmp_path):
    first, second = hosts
    for host in hosts:
        host.put(image(tmp_path), "/root/image.tar")
        host.sh(f"useradd --create-home deploy; echo 'deploy:{PASSWORD}' | chpasswd")
    first.sh("docker import /root/image.tar box")
    for name, text in {"compose.yaml": PROJECT, "placement.toml": PLACEMENT, "index.html": "page"}.items():
        first.write(f"{FOLDER}/{name}", text)
    first.sh(f"chown -R deploy: {FOLDER}")
    second.write("/home/deploy/.ssh/authorized_keys", first.run(*AS_USER, "sh", "-ec", MAKE_KEY).stdout)

    shown = run_on_terminal(first, "meshctl compose up --all", "wrong", PASSWORD)
    assert PASSWORD not in shown
    for host, client, server in ((first, "web", "api"), (second, "api", "web")):
        fetch = f"docker exec shop-{client}-1 busybox timeout 3 wget -qO- {server}"
        wait_for(
            f"{server} to answer",
            lambda host=host, fetch=fetch: host.sh(fetch, check=False) == "page",
            UNIT_S,
        )

    run_on_terminal(first, "meshctl compose down --all", PASSWORD)
    assert [host.sh("docker ps --all --quiet") for host in hosts] == ["", ""]


def test_a_purge_leaves_nothing_and_the_host_can_join_again(hosts, packages):
    first, second = hosts
    second.sh("meshctl leave; apt-get purge -y meshd")
    assert "meshd" not in second.sh("ip link; nft list ruleset; getent passwd; systemctl list-unit-files")
    assert second.sh("find /etc /usr /var/lib -xdev -name '*meshd*' -o -name meshctl") == ""
    install(second, packages[VERSION])
    second.run("meshctl", "join", ask(first, "token")["token"])
    wait_alive(second, 2)
