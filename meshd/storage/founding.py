"""What a host was told of its cluster when it came, in a file beside the operator's keyring: ``cluster.toml``. `meshctl init`
and `join` write it. Hosts of versions that wrote none do without."""

from pathlib import Path
from typing import Annotated

import msgspec

from meshd import toml
from meshd.errors import ConfigError
from meshd.storage import files
from meshd.wire import keys

Hex32 = Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{64})?$")]


class Founding(msgspec.Struct, frozen=True):
    """``operator``: the operator's public key. ``secret``: the cluster's (wire/keys.py, cluster_secret), where the ring key
    that came with it is not the first one. Both are "" where they were not told."""

    operator: Hex32 = ""
    secret: Hex32 = ""
    former: tuple[Hex32, ...] = ()  # earlier operator keys that have signed expulsions
    seeds: tuple[str, ...] = ()  # written by a repeated `join`: where to present the keyring's token

    def cluster_secret(self, key: keys.RingKey) -> bytes:
        """Return the secret of the cluster that a host comes into with ``key``."""
        return bytes.fromhex(self.secret) or keys.cluster_secret(key)


def read(keyring: Path) -> Founding:
    """Read the file beside ``keyring``, if there is one. Raises ConfigError."""
    path = keyring.with_name("cluster.toml")
    if not path.exists():
        return Founding()
    try:
        return msgspec.convert(toml.read(files.read_operators(path), str(path)), Founding)
    except msgspec.ValidationError as error:
        hint = "take it from a backup, or from another host of this cluster"
        raise ConfigError(f"{path}: {error}; nothing was started", hint) from None
