"""doctor's check of the files in sysctl.d. tests/lab/services/test_lab_sysctls.py has its other checks."""

import subprocess
from pathlib import Path

from meshd.features.diagnose.doctor import hostsettings
from meshd.system.kernel.host import sysctls

SHIPPED = [Path(__file__).parents[4] / "systemd"]
LIMIT = "net.ipv4.neigh.default.gc_thresh3"


def test_a_file_that_loses_to_meshds_is_reported_until_it_is_renamed(tmp_path, monkeypatch):
    monkeypatch.setattr(sysctls, "read", {LIMIT: 32768}.get)
    (tmp_path / "60-large lan.conf").write_text(f"{LIMIT}=100000\n# {LIMIT} = 5\nvm.swappiness = 1\n")
    (found,) = hostsettings.overridden_sysctl_findings(tmp_path, SHIPPED)
    assert found.detail.startswith(f"{LIMIT} = 100000 in ")
    subprocess.run(["sh", "-c", f'sysctl() {{ test -f "$2"; }}; {found.remedy}'], check=True)
    assert not [*hostsettings.overridden_sysctl_findings(tmp_path, SHIPPED)]
