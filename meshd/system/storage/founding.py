"""Reads ``cluster.toml``, which holds the facts that a host was given about its cluster when it joined.

`meshctl init` and `meshctl join` write the file beside the operator's keyring. It is optional, because
earlier versions did not write it.
"""

import contextlib
from pathlib import Path
from typing import Annotated

import msgspec

from meshd import seed, toml
from meshd.core.wire import keys
from meshd.errors import ConfigError
from meshd.model import Address
from meshd.system.storage import files

Hex32 = Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{64})?$")]


class ClusterJoinInfo(msgspec.Struct, frozen=True):
    """The contents of ``cluster.toml``."""

    # The operator's public key, or "" if this host was not given it.
    operator: Hex32 = ""
    # The secret from which all hosts derive the same digests (wire/keys.py, cluster_secret), or "" if this
    # host was not given it. The secret comes from the cluster's first ring key, so a host that joined after a
    # key rotation cannot compute it.
    secret: Hex32 = ""
    former: tuple[Hex32, ...] = ()  # earlier operator keys that have signed expulsions
    # The addresses of the hosts to contact with the new token, if `meshctl join` was run again on this host.
    # Otherwise empty.
    seeds: tuple[str, ...] = ()
    # Members' addresses from later tokens, as ADDRESS:PORT, which this host contacts like [gossip] seeds.
    # Unlike ``seeds``, they do not make it present the key in the keyring file, which may be outdated.
    extra_seeds: tuple[str, ...] = ()
    extra_names: tuple[str, ...] = ()  # the same as NAME:PORT, which older versions refuse in ``extra_seeds``

    def __post_init__(self) -> None:
        self.extra_seed_addresses()
        for name in self.extra_names:
            try:
                seed.parse(name, 0)
            except ValueError as error:
                raise ValueError(f"extra_names: {name!r} {error}") from None

    def extra_seed_addresses(self) -> list[Address]:
        """Return ``extra_seeds`` as addresses. Raises ValueError."""
        with contextlib.suppress(ValueError):
            parsed = [seed.parse(text, 0) for text in self.extra_seeds]
            if all(each.family and each.port for each in parsed):
                return [Address(*each) for each in parsed]
        raise ValueError("extra_seeds: each must be ADDRESS:PORT")

    def cluster_secret(self, key: keys.RingKey) -> bytes:
        """Return the cluster secret: the stored one, or else the one derived from the ring key ``key``."""
        return bytes.fromhex(self.secret) or keys.derive_digest_key(key)


def read_cluster_toml(keyring: Path) -> ClusterJoinInfo:
    """Read the ``cluster.toml`` in the directory of ``keyring``. Raises ConfigError.

    If there is no such file, return the defaults.
    """
    path = keyring.with_name("cluster.toml")
    if not path.exists():
        return ClusterJoinInfo()
    try:
        return msgspec.convert(toml.read(files.read_config_text(path), str(path)), ClusterJoinInfo)
    except msgspec.ValidationError as error:
        hint = "restore it from a backup, or copy it from another host of this cluster"
        raise ConfigError(f"{path}: {error}", hint, unchanged=True) from None
