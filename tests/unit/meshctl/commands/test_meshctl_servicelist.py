"""``meshctl service ls`` and ``inspect``, against a fake daemon."""

import pytest

MOVED = {
    "name": "web",
    "ips": ["10.2.0.2", "10.1.0.2"],
    "former_ips": ["10.1.0.2"],
    "created": 0,
    "backends": [],
}


@pytest.mark.parametrize("words", [["ls"], ["inspect", "web"]])
def test_a_moved_services_old_address_is_marked(meshctl, daemon, words):
    daemon.answers["GET /v1/services"] = (200, [MOVED])
    daemon.answers["GET /v1/services/web"] = (200, MOVED)
    assert "10.2.0.2,10.1.0.2 (old)" in meshctl("service", *words).stdout
