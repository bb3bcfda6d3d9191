"""`meshctl compose up --all` on three hosts booted by systemd, with the Debian package, sshd and sudo.

An ordinary user types each command on a terminal. The user's key is only in an ssh-agent, and root has none.
"""

import os
import re
import statistics
import subprocess
import time

import pytest

from tests.real.rigs.booted import wait_for
from tests.real.rigs.bootedmesh import VERSION
from tests.real.rigs.movedshop import FOLDER, GUIDE, RECOVER_S, Shop, on_one_host
from tests.support import dockers, manual

pytestmark = [pytest.mark.long, pytest.mark.timeout(2700)]

UP = "meshctl compose up --all"
MEASURING = os.environ.get("MESHD_MEASURE") == "1"  # for the figures in docs/reference/performance.md
UPDATES = 20 if MEASURING else 4
TIMED_ROUNDS = 7 if MEASURING else 1
COMMAND_S = 600
PASSWORD = "two words $HOME"
SUDOERS = "/etc/sudoers.d/deploy"
WITHOUT_PASSWORD = "deploy ALL=(ALL) NOPASSWD: ALL\n"
AS_USER = ("runuser", "-u", "deploy", "--", "env", "-C", FOLDER, "SSH_AUTH_SOCK=/home/deploy/agent")
START_AGENT = """
cd; mkdir .ssh
ssh-keyscan host2 host3 >.ssh/known_hosts
ssh-keygen -q -t ed25519 -N '' -f key
ssh-agent -a "$SSH_AUTH_SOCK" >/dev/null
ssh-add key; rm key; cat key.pub
"""


class Terminal:
    """A command line that the user has typed on host1."""

    def __init__(self, shop: Shop, line: str) -> None:
        host = shop.hosts[0]
        self._line = line
        self._screen = host.console.with_name("screen")
        command = host.argv(
            *AS_USER,
            "env",
            "--default-signal",
            "script",
            "--quiet",
            "--return",
            "--command",
            line,
            "/dev/null",
        )
        with self._screen.open("w") as screen:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=screen, stderr=screen)

    def expect(self, pattern: str) -> None:
        """Wait until the command's output matches a regular expression."""

        def is_shown() -> bool:
            shown = self._screen.read_text()
            assert self._process.poll() is None, shown
            return bool(re.search(pattern, shown))

        wait_for(f"the output {pattern!r}", is_shown, COMMAND_S)

    def press(self, keys: str) -> None:
        assert self._process.stdin
        self._process.stdin.write(keys.encode())
        self._process.stdin.flush()

    def finish(self, *, fails: bool = False) -> str:
        """Wait until the command has ended, and return its output."""
        status = self._process.wait(COMMAND_S)
        self._process.communicate()
        shown = self._screen.read_text()
        print(f"$ {self._line}\n{shown}")
        assert bool(status) == fails, shown
        assert "Traceback" not in shown, shown
        return shown


def run(shop: Shop, line: str) -> str:
    return Terminal(shop, line).finish()


def api_versions(shop: Shop) -> list[str]:
    images = (host.sh("docker ps --filter name=shop-api --format {{.Image}}") for host in shop.hosts)
    return [each.strip().removeprefix("shop-api:") for each in images if each]


def choose_another_version(shop: Shop) -> str:
    version = "2" if api_versions(shop)[0] == "1" else "1"
    run(shop, f"sed -i s/^VERSION=.*/VERSION={version}/ .env")
    return version


def prepare(shop: Shop) -> None:
    first, second, _ = shop.hosts
    manual.follow(GUIDE["Form a cluster"] + GUIDE["Place the services"], shop.shell)
    for host in shop.hosts:
        host.sh(f"rm -r /root/.ssh; useradd --create-home deploy; echo 'deploy:{PASSWORD}' | chpasswd")
        host.write(SUDOERS, WITHOUT_PASSWORD)
    first.sh(f"chown -R deploy: {FOLDER}; chmod 600 {FOLDER}/.env")
    second.sh(f"rmdir {FOLDER}")
    key = first.run(*AS_USER, "sh", "-ec", START_AGENT).stdout
    shop.on_all(lambda host: host.write("/home/deploy/.ssh/authorized_keys", key))


def deploy(shop: Shop) -> None:
    with shop.serving("Deploy", downtime=True):
        run(shop, UP)
        shop.on_meshd = True
    assert api_versions(shop) == ["1", "1"]
    assert shop.hosts[1].sh(f"stat -c %a {FOLDER}/.env") == "600\n"


def update_with_a_sudo_password(shop: Shop) -> None:
    shop.on_all(lambda host: host.write(SUDOERS, WITHOUT_PASSWORD.replace("NOPASSWD: ", "")))
    version = choose_another_version(shop)
    with shop.serving("Update with a sudo password"):
        terminal = Terminal(shop, UP)
        terminal.expect("password")
        terminal.press(f"{PASSWORD}\n")
        assert PASSWORD not in terminal.finish()
    assert api_versions(shop) == [version, version]
    shop.on_all(lambda host: host.write(SUDOERS, WITHOUT_PASSWORD))


def move_web_under_sudo(shop: Shop) -> None:
    run(shop, "sed -i /^web/s/host2/host3/ placement.toml")
    shop.entry_hosts = ("host1",)
    with shop.serving("Move web"):
        run(shop, f"sudo {UP}")
    assert ["shop-web" in host.sh("docker ps --all") for host in shop.hosts] == [True, False, True]
    shop.entry_hosts = ("host1", "host3")


def update_many_times(shop: Shop) -> None:
    with shop.serving(f"{UPDATES} updates"):
        for _ in range(UPDATES):
            version = choose_another_version(shop)
            run(shop, f"echo '# a change' >>site.conf; {UP}")
            assert api_versions(shop) == [version, version]


def cut_the_power_during_an_update(shop: Shop) -> None:
    first, second, _ = shop.hosts
    version = choose_another_version(shop)
    terminal = Terminal(shop, UP)
    terminal.expect("host2.*draining")
    second.sh("ip link set eth0 down")  # or the kernel would close the ssh connection in good order
    second.pull_the_plug()
    assert "host2" in terminal.finish(fails=True).partition("error:")[2]
    wait_for("an order without host2", lambda: not shop.order(first), RECOVER_S)
    second.clear_network()
    second.boot()
    run(shop, UP)
    shop.wait_until_it_works("the repeated update")
    assert api_versions(shop) == [version, version]


def time_an_up_that_changes_nothing(shop: Shop) -> None:
    # A local `up` needs the job on both of api's hosts.
    run(shop, f"""sed -i '/^.services/a migrate = ["host1", "host2"]' placement.toml; {UP}""")
    running = shop.containers()
    seconds: dict[str, list[float]] = {UP: [], "sudo meshctl compose up": []}
    for line in [*seconds] * TIMED_ROUNDS:
        began = time.monotonic()
        run(shop, line)
        seconds[line].append(time.monotonic() - began)
    assert shop.containers() == running
    everywhere, local = map(statistics.median, seconds.values())
    shop.figures.append(
        f"no change: up --all {everywhere:.1f} s, up {local:.1f} s ({everywhere / local:.2f})"
    )


def take_down(shop: Shop) -> None:
    run(shop, "meshctl compose down --all")
    assert not shop.containers()


TASKS = (
    prepare,
    deploy,
    update_with_a_sudo_password,
    move_web_under_sudo,
    cut_the_power_during_an_update,
    update_many_times,
    time_an_up_that_changes_nothing,
    take_down,
)


def test_one_command_deploys_updates_and_moves_the_shop(packages, tmp_path, record_property):
    docker = max(dockers.default(), 26)  # Docker 20.10 comes with Compose 1
    with on_one_host(packages[VERSION], packages[VERSION], docker, tmp_path) as shop:
        for task in TASKS:
            task(shop)
    for figure in shop.figures:
        record_property("figure", f"Docker {docker}: {figure}")
