"""Asks promtool which alerts of configs/prometheus-alerts.yml a daemon's metrics would fire."""

import json
import re
import subprocess
from pathlib import Path

from meshctl.lab.host import Host

ALERTS = Path(__file__).parents[2] / "configs" / "prometheus-alerts.yml"
SAMPLE = re.compile(r"^(meshd_\w+)(\{.*\})? (\S+)$", re.M)
MINUTES = 20


def page(host: Host) -> str:
    return host.meshctl("metrics").stdout


def firing(
    metrics: str, folder: Path, *, up: bool = True, growing: str = "", minutes: int = MINUTES
) -> set[str]:
    """Have Prometheus' own rules engine see these metrics for some minutes; return the alerts that fire then. ``growing``: the
    one that counts seconds meanwhile."""
    series = [{"series": 'up{job="meshd",instance="h"}', "values": f"{int(up)}+0x{4 * MINUTES}"}]
    for name, labels, value in SAMPLE.findall(metrics) if up else ():
        grows = 15 if name == growing else 0
        said = f'{(labels or "{}")[:-1].rstrip(",")}{"," if labels else ""}instance="h"}}'
        series.append({"series": name + said, "values": f"{float(value):f}+{grows}x{4 * MINUTES}"})
    alerts = re.findall(r"alert: (\w+)", ALERTS.read_text())
    queries = [
        {
            "expr": f'count(ALERTS{{alertname="{alert}",alertstate="firing"}}) or vector(0)',
            "eval_time": f"{minutes}m",
            "exp_samples": [{"labels": "{}", "value": 0}],
        }
        for alert in alerts
    ]
    tests = [{"interval": "15s", "input_series": series, "promql_expr_test": queries}]
    file = folder / "tests.yml"
    file.write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": tests}))
    done = subprocess.run(
        ["promtool", "test", "rules", str(file)], capture_output=True, text=True, check=False
    )
    said = done.stdout + done.stderr
    assert "SUCCESS" in said or "FAILED" in said, said
    return {alert for alert in alerts if f'alertname=\\"{alert}\\"' in said or f'alertname="{alert}"' in said}
