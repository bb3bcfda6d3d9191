"""Without a privilege, the lab and CI refuse by its name, and the tests that need it are skipped."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
NOBODY = 65534

pytestmark = [pytest.mark.slow, pytest.mark.namespaces]


def after(script):
    """Return the argv prefix that first runs a script in a new mount namespace."""
    return ["unshare", "--mount", "sh", "-ec", f'{script}; exec "$@"', "sh"]


AS_NOBODY = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
BOTH = "CAP_SYS_ADMIN and CAP_NET_ADMIN"
WITHOUT = {
    "root": AS_NOBODY,
    BOTH: ["setpriv", "--inh-caps=-all", "--bounding-set=-sys_admin,-net_admin"],
    "CAP_SYS_ADMIN": ["setpriv", "--inh-caps=-all", "--bounding-set=-sys_admin"],
    "CAP_NET_ADMIN": ["setpriv", "--inh-caps=-all", "--bounding-set=-net_admin"],
    "a writable /proc/sys": after("mount -o bind,ro /proc/sys /proc/sys"),
    "permission to switch users": ["setpriv", "--inh-caps=-all", "--bounding-set=-setuid"],
}


def run(*command):
    """Run a command apart from this machine's network and /run, in case it does not refuse."""
    apart = ["unshare", "--net", *after("mount -t tmpfs -o mode=755 run /run; ip link set lo up")]
    environment = {"PATH": os.environ["PATH"]}
    return subprocess.run([*apart, *command], env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("privilege", WITHOUT)
def test_the_demo_names_the_missing_privilege_before_its_first_step(opened, privilege):
    done = run(*opened.argv(WITHOUT[privilege], "-m", "meshctl.lab.demo"))
    assert (done.returncode, done.stdout) == (1, "")
    error, hint = done.stderr.splitlines()
    assert error.startswith(f"error: a lab needs {privilege}; ")
    assert hint.endswith("sudo make demo" if privilege == "root" else "--privileged")


def test_lab_up_names_the_missing_privilege_and_creates_nothing(tmp_path):
    done = run(*WITHOUT[BOTH], sys.executable, "-m", "meshctl.main", "lab", "up", "--dir", tmp_path / "lab")
    assert done.returncode == 1
    assert f"a lab needs {BOTH}; " in done.stderr
    assert not (tmp_path / "lab").exists()


def test_the_check_before_cis_tests_passes_only_with_all_privileges(opened):
    assert run(*opened.argv([], "-m", "tests.privileges")).returncode == 0
    done = run(*opened.argv(WITHOUT[BOTH], "-m", "tests.privileges"))
    assert done.returncode == 1
    assert f"these tests need {BOTH}," in done.stderr


SAMPLE = [
    "kernel/netlink/test_kernel_netlink.py",
    "kernel/netlink/test_kernel_frames.py",
    "lab/cluster/test_lab_module_budget.py",
]


@pytest.mark.parametrize(
    "paths",
    [SAMPLE, pytest.param(["."], marks=[pytest.mark.long, pytest.mark.timeout(1800)])],
    ids=["sample", "all"],
)
def test_tests_pass_in_a_container_and_one_line_counts_the_skipped_ones(paths):
    options = "-q", "-pno:cacheprovider", "--workers=2"
    done = run(
        *WITHOUT[BOTH], sys.executable, "-m", "pytest", *options, *(ROOT / "tests" / each for each in paths)
    )
    assert done.returncode == 0, done.stdout
    (line,) = (line for line in done.stdout.splitlines() if "missing privilege" in line)
    assert line.startswith("SKIPPED [")
    assert line.endswith(BOTH)
    assert " passed, " in done.stdout.splitlines()[-1]


@pytest.fixture
def checkout(tmp_path):
    """A folder of an ordinary user, with the scripts of .ci."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    subprocess.run(["chown", "-R", str(NOBODY), tmp_path], check=True)
    return tmp_path


def setup_as_user(checkout, needs):
    (checkout / ".ci/needs/test").write_text(needs)
    reachable = after(f"mount --bind {shlex.quote(str(checkout))} /run")
    done = run(*reachable, *AS_NOBODY, "/run/.ci/setup", "test")
    assert done.returncode == 1
    return done.stderr


def test_setup_tells_an_ordinary_user_which_packages_are_missing(checkout):
    error = setup_as_user(checkout, "sh dash\nno-such-program its-package\n")
    assert error.endswith("needs root: its-package\nhint: sudo make setup-test\n")


def test_setup_tells_an_ordinary_user_that_an_outdated_venv_belongs_to_root(checkout):
    (checkout / ".venv").mkdir()
    assert "you may not write to /run/.venv\n" in setup_as_user(checkout, "sh dash\n")


def test_generated_files_go_to_the_checkouts_owner_but_the_targets_of_their_links_do_not(checkout):
    (python := checkout / "python").touch()
    (venv := checkout / ".venv").mkdir()
    (venv / "python").symlink_to(python)
    subprocess.run([checkout / ".ci/hand-over", venv], check=True)
    assert [each.lstat().st_uid for each in (venv, venv / "python", python)] == [NOBODY, NOBODY, 0]
