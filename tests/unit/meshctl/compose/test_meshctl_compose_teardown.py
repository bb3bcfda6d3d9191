"""Removing a project's load-balanced services while a host is off."""

from meshctl.client import Client
from meshctl.compose.local import teardown


def test_an_unconfirmed_removal_is_a_warning_and_the_next_service_is_removed_too(daemon, monkeypatch, capsys):
    monkeypatch.setattr(teardown, "GOSSIP_S", 0)
    unused = {"project": "shop", "follows_label": True, "backends": []}
    daemon.answers |= {
        "GET /v1/services": (200, [{**unused, "name": name, "id": name} for name in ("web", "api")]),
        "DELETE /v1/services/web": (504, {"error": "no confirmation", "code": "unconfirmed"}),
        "DELETE /v1/services/api": (200, {"removed": True}),
    }
    teardown.remove_unused_services(Client(str(daemon.path)), "shop")
    assert "DELETE /v1/services/api" in daemon.asked()
    assert capsys.readouterr().err.startswith("warning: service web is removed")
