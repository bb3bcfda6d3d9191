import pytest

from meshctl.setup import swarm


@pytest.fixture(autouse=True)
def docker_socket(monkeypatch, tmp_path):
    """Keep init and join from asking this machine's Docker."""
    monkeypatch.setitem(swarm.DEFAULTS, "docker.socket", str(tmp_path / "docker.sock"))
    return tmp_path / "docker.sock"
