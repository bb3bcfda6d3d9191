"""The real OpenSSH server and sudo on lab hosts, without installing either on this machine.

Lab hosts share /root and /home with this machine, so all keys and settings are in their own /etc and /var.
"""

import platform
import sys
from collections.abc import Sequence
from pathlib import Path

from meshctl.lab.host import START_S, Host, wait_for
from tests.platforms.common import call
from tests.support import debian

USER = "deploy"
HOME = f"/var/lib/{USER}"
PID_FILE = "/run/sshd.pid"

INSTALL = f"""
packages=$1 keys=$2 meshctl=$3
cp -a "$packages/usr/." /usr/
cp "$packages/etc/sudoers" /etc/
cp "$packages/etc/pam.d/sudo" /etc/pam.d/
ln -sf "$meshctl" /usr/local/bin/meshctl
cat "$keys/hosts" >>/etc/hosts

id sshd || useradd --system sshd
sed -i /^{USER}:/d /etc/passwd /etc/shadow /etc/group /etc/gshadow
# sshd refuses a locked account. No password matches the hash *.
useradd --no-log-init --home-dir {HOME} --shell /bin/sh --password '*' {USER}
usermod --password '*' root
mkdir -p /run/sshd /etc/sudoers.d
echo '{USER} ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/{USER}
install -d -o {USER} -m 700 {HOME} {HOME}/.ssh
install -o {USER} -m 600 "$keys/{USER}" {HOME}/.ssh/id_ed25519

cd /etc/ssh
cp "$keys/ssh_known_hosts" "$keys/root" "$keys/root.pub" "$keys/{USER}.pub" .
cp "$keys/$(uname -n)" host_key
cat root.pub >>{USER}.pub
cat >ssh_config <<END
Match localuser root
IdentityFile /etc/ssh/root
UserKnownHostsFile /dev/null
END
cat >sshd_config <<END
HostKey /etc/ssh/host_key
AuthorizedKeysFile /etc/ssh/%u.pub
AuthenticationMethods publickey
PidFile {PID_FILE}
END
"""


def install(hosts: Sequence[Host], keys: Path) -> None:
    """Set up sshd, sudo and the user on each host. ``keys`` is an empty folder that all hosts can read."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    libraries = ["libwrap0", "libnsl2" if release == "bookworm" else "libwtmpdb0"]
    packages = debian.unpack(release, "openssh-server", "sudo", *libraries)
    for name in ("root", USER, *(host.name for host in hosts)):
        call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", keys / name)
    known = (f"{host.name},{host.address} {(keys / f'{host.name}.pub').read_text()}" for host in hosts)
    (keys / "ssh_known_hosts").write_text("".join(known))
    (keys / "hosts").write_text("".join(f"\n{host.address} {host.name}\n" for host in hosts))
    for host in hosts:
        _shell(host, INSTALL, packages, keys, Path(sys.executable).with_name("meshctl"))


def start(host: Host) -> None:
    """Start a host's sshd, which ends with the lab."""
    _shell(host, "/usr/sbin/sshd -E /var/log/sshd.log")
    wait_for(f"sshd listens on {host.name}", START_S, lambda: _is_listening(host))


def stop(host: Host) -> None:
    """Make a host refuse new ssh connections."""
    _shell(host, f"kill $(cat {PID_FILE})")
    wait_for(f"sshd has stopped on {host.name}", START_S, lambda: not _is_listening(host))


def _is_listening(host: Host) -> bool:
    return host.run("test", "-s", PID_FILE).returncode == 0


def _shell(host: Host, script: str, *arguments: Path) -> None:
    done = host.run("sh", "-euc", script, "sh", *map(str, arguments))
    assert done.returncode == 0, done.stderr
