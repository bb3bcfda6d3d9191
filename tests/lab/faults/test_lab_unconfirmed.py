"""A command that takes access away fails for as long as a host still lets the traffic pass."""

import pytest

from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab.labtools import released_package
from tests.support import releases
from tests.support.published import asked, served
from tests.support.safety import promise


def passes(client_ns, address, port, seconds):
    (answer,) = asked(client_ns, ("tcp", address, port), seconds=seconds)
    return not answer.endswith("Error")


def fails_naming(host, silent, *command):
    done = host.meshctl(*command)
    assert done.returncode == 1, done.stderr
    assert f"no confirmation from {silent.name}" in done.stderr
    assert f"--offline {silent.name}" in done.stderr


@pytest.mark.parametrize("release", [None, pytest.param(releases.PREVIOUS, marks=pytest.mark.long)])
def test_restrictions_fail_while_a_stopped_hosts_kernel_gives_access(lab2, overlay, attach, stack, release):
    one, two = lab2.hosts
    package = stack.enter_context(released_package(lab2, release)) if release else None
    web = attach(one, overlay, "--name", "web")
    db = attach(two, overlay, "--name", "db")
    shop = attach(two, overlay, "--name", "shop")
    stack.enter_context(served(db))
    stack.enter_context(served(shop))
    one.json("service", "create", overlay, "shop", "--port", "80", "--publish", "8080:80")
    one.json("dns", "add", "printer", "192.0.2.9")
    wait_for("the published port", SETTLE_S, lambda: passes(lab2.lan, two.address, 8080, 1))
    isolate = ("policy", "isolate", overlay, "--select", "db")
    commands = [isolate, ("service", "rm", "shop"), ("dns", "rm", "printer")]

    two.stop()
    try:
        for command in commands * 2:
            fails_naming(one, two, *command)
        assert passes(web.ns, db.v4, 80, 15)
        assert passes(lab2.lan, two.address, 8080, 15)
        assert one.meshctl("policy", "test", "web", "db").stdout.startswith("unconfirmed: ")
        for command in commands:
            excused = one.meshctl(*command, "--offline", two.name)
            assert (excused.returncode, f"warning: no confirmation from {two.name}" in excused.stderr) == (
                0,
                True,
            )
            assert one.meshctl(*command, "--offline", "hots2").returncode == 1
    finally:
        two.start(package)

    for command in commands:
        wait_for(
            f"{command} to succeed", SETTLE_S, lambda command=command: one.meshctl(*command).returncode == 0
        )
    refused = one.meshctl(*isolate, "--audit")
    assert (refused.returncode, "--pause" in refused.stderr) == (1, True)
    with promise("the policy lets no forbidden packet through"):
        assert not passes(web.ns, db.v4, 80, 0.5)
    assert not passes(lab2.lan, two.address, 8080, 0.5)
    assert one.meshctl("policy", "test", "web", "db").stdout.startswith("denied: ")
    one.json(*isolate, "--pause")
    assert passes(web.ns, db.v4, 80, 15)

    if release:  # this version confirms the release's changes too
        assert two.json(*isolate)["warnings"] == []
        two.stop()
        two.start()
