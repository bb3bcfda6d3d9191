"""Reads a host's existing meshd.toml and keyrings, so that init and join can be repeated."""

import json
import re
import socket
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from meshctl.errors import Failed, os_error_text
from meshctl.setup.files import GOSSIP_PORT
from meshctl.setup.token import Token

KEY = re.compile(r"^[^#]*?\b([0-9a-fA-F]{4}):\s*([A-Za-z0-9+/]{43}=)", re.M)


class ExistingConfig(NamedTuple):
    """A host's existing configuration."""

    path: Path
    host: dict[str, Any]
    gossip: dict[str, Any]
    v6: tuple[str, ...]
    # The ring keys as KEYID:BASE64: first those in the daemon's state directory, then those in the configured
    # keyring.
    keys: tuple[str, ...]
    operator: str = ""  # the operator's public key in hex, or ""
    secret: str = ""  # the cluster's permanent secret in hex, or "" if it is derived from the ring key
    settings: Mapping[str, Any] = {}  # all that meshd.toml sets, by keys such as "vxlan.port"

    @property
    def first(self) -> bool:
        """Whether this host was set up as the first of its cluster."""
        return not self.gossip.get("seeds")

    @property
    def keyring(self) -> Path:
        """The keyring that init or join wrote."""
        return Path(self.gossip.get("keyring", self.path.with_name("keyring")))

    def cluster_toml(self) -> dict[str, Any]:
        """Read the cluster.toml beside the keyring, which is optional. Raises Failed."""
        path = self.keyring.with_name("cluster.toml")
        try:
            return tomllib.loads(_read_config_text(path))
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            why = os_error_text(error) if isinstance(error, OSError) else error
            hint = "run as root; if the file is damaged, copy it from another host of this cluster"
            raise Failed(f"{path} cannot be read: {why}", hint, unchanged=True) from None

    def same_cluster(self, token: Token) -> bool:
        """Return whether a token is for this host's cluster, even if the token has a different ring key."""
        secrets = {Token((), key, secret=self.secret).cluster_secret for key in self.keys}
        return token.cluster_secret in secrets

    def check(self, **asked: object) -> None:
        """Raise Failed if a given option (name, bind, advertise or port) differs from the configuration."""
        present = {
            "name": self.host.get("name", socket.gethostname()),
            "bind": self.gossip.get("bind"),
            "advertise": self.gossip.get("advertise"),
            "port": self.gossip.get("port", GOSSIP_PORT),
        }
        differing = [
            f"{option} is {'not set' if present[option] is None else present[option]}, not {value}"
            for option, value in asked.items()
            if value is not None and value != present[option]
        ]
        if differing:
            what = f"this host is already set up by {self.path}: {'; '.join(differing)}"
            raise Failed(what, "set it in that file, then: systemctl restart meshd", unchanged=True)


def read_existing(directory: Path, state_dir: str) -> ExistingConfig | None:
    """Read this host's configuration. Returns None if there is none, or if it cannot be parsed."""
    path = directory / "meshd.toml"
    try:
        document = tomllib.loads(_read_config_text(path))
        host, gossip, pools = (dict(document.get(table, {})) for table in ("host", "gossip", "pools"))
        live = _read_keyring_keys(Path(host.get("state_dir", state_dir)) / "keyring")
        keys = live + _read_keyring_keys(Path(gossip.get("keyring", directory / "keyring")))
        told = directory / "cluster.toml"
        cluster = tomllib.loads(_read_config_text(told)) if told.exists() else {}
        further = cluster.get("operator", ""), cluster.get("secret", "")
        tables = [(name, table) for name, table in document.items() if isinstance(table, dict)]
        settings = {f"{name}.{key}": value for name, table in tables for key, value in table.items()}
        found = ExistingConfig(path, host, gossip, tuple(pools.get("v6", ())), keys, *further, settings)
        return found if keys else None
    except (OSError, ValueError, TypeError):
        return None


def _read_keyring_keys(path: Path) -> tuple[str, ...]:
    try:
        return tuple(f"{key_id.lower()}:{key}" for key_id, key in KEY.findall(_read_config_text(path)))
    except FileNotFoundError:
        return ()


def _read_config_text(path: Path) -> str:
    """Read a file as the daemon does: in any Unicode encoding, with any line ends."""
    raw = path.read_bytes()
    return raw.decode(json.detect_encoding(raw)).replace("\r\n", "\n").replace("\r", "\n")
