"""Runs systemctl and other system commands."""

import subprocess
import time
from pathlib import Path

from meshctl.errors import Failed, os_error_text
from meshctl.progress import progress

UNIT = "meshd"
UNITS = ("meshd.service", "meshd.socket", "meshd-cni.socket", "meshd-docker.socket", "meshd-dns.socket")
BOOTED = Path("/run/systemd/system")  # exists only if systemd is the init system: sd_booted(3)
EXIT_LEFT = 10  # the daemon's exit status after `meshctl leave`; meshd.service has the same number
# Timeout for the daemon to exit after `meshctl leave`. It first answers peers for a second and syncs to disk.
LEAVING_S = 15.0
CALL_S = 120.0  # timeout for a command; longer than systemd's default start timeout of 90 s


def is_init_system() -> bool:
    """Return whether systemd is this machine's init system."""
    return BOOTED.is_dir()


def is_active(unit: str) -> bool:
    """Return whether a systemd unit is active; False if the unit or systemctl does not exist."""
    command = ["systemctl", "is-active", "--quiet", unit]
    try:
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


def has_left_cluster() -> bool:
    """Return whether the daemon is stopped because this host left its cluster."""
    return (
        is_init_system()
        and {"ActiveState=inactive", f"ExecMainStatus={EXIT_LEFT}"} <= _unit_state_properties()
    )


def is_daemon_stopped() -> bool:
    """Return whether the daemon neither runs nor is about to be restarted."""
    return bool({"ActiveState=inactive", "ActiveState=failed"} & _unit_state_properties())


def is_first_start_pending() -> bool:
    """Return whether the daemon has not been ready since the boot, and systemd has a job to start it."""
    if not is_init_system():
        return False
    properties = _unit_state_properties("Job,ActiveEnterTimestampMonotonic")
    return "ActiveEnterTimestampMonotonic=0" in properties and "Job=" not in properties


def _unit_state_properties(names: str = "ActiveState,ExecMainStatus") -> set[str]:
    command = ["systemctl", "show", f"--property={names}", UNIT]
    return {*subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()}


def wait_for_exit_after_leave() -> None:
    """Wait up to LEAVING_S for the daemon to exit after a leave. Returns at once if it is not running."""
    until = time.monotonic() + LEAVING_S
    while is_init_system() and time.monotonic() < until and not is_daemon_stopped():
        time.sleep(0.1)


def start() -> None:
    """Enable and start meshd.service. Raises Failed with systemctl's error message."""
    hint = f"the files are written; check the log: journalctl -u {UNIT} -n 20"
    try:
        run_command("systemctl", "enable", "--quiet", "--now", UNIT, hint=hint)
    except Failed as error:
        if f"{UNIT}.service does not exist" not in error.what:
            raise
        hint = f"the files are written; now: meshctl install, then systemctl enable --now {UNIT}"
        raise Failed(error.what, hint) from None


def run_command(*command: str, hint: str) -> None:
    """Run a command. Raises Failed with the command's error message."""
    try:
        with progress(" ".join(command)):
            done = subprocess.run(command, capture_output=True, text=True, timeout=CALL_S, check=False)
    except subprocess.TimeoutExpired:
        raise Failed(f"{' '.join(command)} did not finish within {CALL_S:.0f} s", hint) from None
    except OSError as error:
        raise Failed(f"{Path(command[0]).name} cannot be run: {os_error_text(error)}", hint) from None
    if done.returncode != 0:
        words = done.stderr.strip().splitlines() or [f"exit status {done.returncode}"]
        raise Failed(f"{' '.join(command)}: {'; '.join(words)}", hint)
