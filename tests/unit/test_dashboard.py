"""What configs/ asks of Prometheus is what the daemon offers."""

import json
import re
from pathlib import Path

from tests.offered import lists

CONFIGS = Path(__file__).parents[2] / "configs"


def test_dashboard_and_alerts_name_metrics_that_exist():
    known = {line.split()[0] for line in lists.read("metrics")}
    dashboard = json.loads((CONFIGS / "grafana.json").read_text())
    asked = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    asked.append((CONFIGS / "prometheus-alerts.yml").read_text())
    named = {name for text in asked for name in re.findall(r"\bmeshd_\w+", text)}
    assert len(named) > 10
    assert named - known == set()
    places = [(panel["gridPos"]["x"], panel["gridPos"]["y"]) for panel in dashboard["panels"]]
    assert len({*places}) == len(places)


def test_tables_and_stat_panels_show_the_present_and_not_the_dashboards_time_range():
    panels = json.loads((CONFIGS / "grafana.json").read_text())["panels"]
    for panel in panels:
        for target in panel["targets"]:
            assert target.get("instant", False) == (panel["type"] in ("stat", "table")), panel["title"]
            assert (target.get("format") == "table") == (panel["type"] == "table"), panel["title"]
