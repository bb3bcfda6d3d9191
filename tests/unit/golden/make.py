"""Write the golden vectors and lines of fields.txt that are missing: `.venv/bin/python -m tests.unit.golden.make`.

With no argument: examples of material.py that no folder has go into the newest folder. With `v2`: a new folder, with
all examples as this version writes them; do that once for each version that is released and differs on the wire or on
disk. A vector that is there is never written anew.
"""

import sys
import tempfile
from pathlib import Path
from typing import Annotated, get_args, get_origin

import msgspec

from meshd import messages, model
from meshd.core.plan import names, tunnel
from meshd.core.state.addresses import singles
from meshd.core.state.addresses.grants import GrantBook, grant_id, grant_to_record
from meshd.core.state.store import Store
from meshd.core.wire import hostkeys, key_exchange, keys, proofs, rolls
from meshd.core.wire.codec import encode_item, encode_message
from meshd.core.wire.header import PayloadType
from meshd.core.wire.key_exchange import KeyRequestStatus
from meshd.model import NO_PARENT, Grant
from meshd.system.storage.journal import Journal
from tests.unit.golden import material

HERE = Path(__file__).parent
FIELDS = HERE / "fields.txt"
SORTS = ("items", "local-items", "messages", "datagrams", "disk", "derived")
"""Files of a folder: lines of a name and what it stands for, in hex."""


def folders() -> list[Path]:
    """The versions, oldest first."""
    return sorted((path for path in HERE.glob("v*") if path.is_dir()), key=lambda path: int(path.name[1:]))


def read(folder: Path, sort: str) -> dict[str, bytes]:
    """The vectors of one file."""
    path = folder / f"{sort}.hex"
    lines = path.read_text().splitlines() if path.exists() else []
    return {name: bytes.fromhex(text) for name, _, text in (line.partition(" ") for line in lines)}


def singles_root() -> bytes:
    """The id of the grant that a network's single addresses begin with."""
    book = GrantBook()
    first = grant_to_record(Grant(material.NET, 0, 4096, material.A, material.A, NO_PARENT, (material.B,)))
    book.add(first)
    root = singles.create_root_grant(book, material.NET)
    return root.id if root is not None else b""


def derived() -> dict[str, bytes]:
    """What hosts of all versions must work out alike, or the next version's daemon must recognise in the kernel."""
    store = Store(keys.derive_digest_key(material.KEY))
    for name in material.AT_LEAST:
        store.merge(material.ITEMS[name])
    hosts, sessions = (material.A, material.B), (material.SESSION, material.SESSION[::-1])
    streams = keys.stream_keys(material.KEY, hosts, sessions, (material.A, material.B))
    return {
        "cluster-secret": keys.derive_digest_key(material.KEY),
        "data-key": keys.derive_datagram_key(material.KEY, material.SESSION, material.A),
        "pair-key": hostkeys.derive_pairwise_key(
            material.A * 2, hostkeys.public_key(material.B * 2), (material.A, material.B)
        ),
        "tunnel-key": hostkeys.public_key(hostkeys.wireguard_private_key(material.A * 2)),
        "expulsion": hostkeys.expulsion_text_to_sign(material.A, material.B, 1),
        "proof": proofs.Signer(material.A * 2).sign(material.ITEMS["network"], b"stamp 01").body.proof,
        "roll-text": rolls.text_to_sign(material.A, material.END, rolls.roll_id(material.ROLL)),
        "roll-hashes": rolls.roll_id(
            rolls.build_roll(
                material.END,
                material.SESSION,
                [material.A],
                {material.B: rolls.HostPublicKeys(b"k", b"s")},
                [material.ITEMS["network"]],
            )
        ),
        "hello-key": keys.hello_key(material.KEY, material.A[:8]),
        "stream-keys": b"".join(streams),
        "digest": store.digest,
        "bucket-hashes": store.digests.hashes(4),
        "deed-id": grant_id(material.GRANT),
        "singles": singles.pseudo_network_id(material.NET)
        + singles.grant_index_of(material.V6).to_bytes(8, "big"),
        "singles-root": singles_root(),
        "overlay-bridge-name": names.bridge(material.NET).encode(),
        "bridge-name": names.bridge(material.NET).encode(),
        "vxlan-name": names.vxlan(material.NET).encode(),
        "veth-name": names.veth(material.END).encode(),
        "gateway-mac": names.gateway_mac(material.NET),
        "alias": names.ownership_alias(
            names.cluster_alias_mark(material.A), material.NET, material.END
        ).encode(),
        "endpoint-mac": names.endpoint_mac(material.END),
        "tunnel-address": tunnel.address(names.cluster_alias_mark(material.A), material.B),
        "tunnel-name": names.tunnel(material.A).encode(),
    }


def disk() -> dict[str, bytes]:
    """A journal of two records, and the snapshot that takes its place."""
    with tempfile.TemporaryDirectory() as folder:
        journal = Journal(Path(folder))
        journal.load()
        everything = [*material.ITEMS.values(), *material.LOCAL_ITEMS.values()]
        journal.append(everything)
        journal.append([material.FORGOTTEN])
        written = (Path(folder) / "journal").read_bytes()
        journal.compact(everything)
        journal.close()
        return {"journal": written, "snapshot": (Path(folder) / "snapshot").read_bytes()}


def datagrams() -> dict[str, bytes]:
    """What A sends to B, and to whom it does not know."""
    here = material.sealer(material.A, material.SESSION)
    shared, nonce = material.KEY.secret, material.NONCE
    asked = shared, material.A, material.QUESTION, nonce
    return {
        "data": here.seal(material.B, material.PLAINTEXT),
        "hello": here.hello(0.0),
        "key-ask": key_exchange.seal_request(PayloadType.KEY_ASK, 0, *asked),
        "join-ask": key_exchange.seal_request(PayloadType.JOIN_ASK, material.KEY.id, *asked),
        "key-give": key_exchange.seal_answer(
            shared, material.QUESTION.question, KeyRequestStatus.IN_USE, material.GIVEN, nonce
        ),
    }


def vectors(sort: str) -> dict[str, bytes]:
    """All examples of one file, as this version writes them."""
    match sort:
        case "items":
            return {name: encode_item(item) for name, item in material.ITEMS.items()}
        case "local-items":
            return {name: encode_item(item) for name, item in material.LOCAL_ITEMS.items()}
        case "messages":
            return {name: encode_message(message) for name, message in material.MESSAGES.items()}
        case "datagrams":
            return datagrams()
        case "disk":
            return disk()
        case "derived":
            return derived()
    raise ValueError(sort)


def shown(kind):
    """Show a type with its bounds."""
    if isinstance(kind, msgspec.Meta):
        bounds = {name: getattr(kind, name) for name in ("ge", "le", "min_length", "max_length")}
        return " ".join(f"{name}={bound}" for name, bound in bounds.items() if bound is not None)
    origin, parts = get_origin(kind), [*map(shown, get_args(kind))]
    if origin is Annotated:
        return " ".join(parts)
    return f"{origin.__name__}[{', '.join(parts)}]" if origin else getattr(kind, "__name__", "...")


def fields():
    for form in (
        *model.Extensible.__subclasses__(),
        model.Subnet,
        model.BridgePort,
        model.LanClaim,
        model.ContainerRef,
        messages.View,
        messages.Stamp,
        *messages.MESSAGE_TYPES,
    ):
        if not form.__module__.startswith((model.__name__, messages.__name__)):
            continue
        for place, field in enumerate(msgspec.structs.fields(form)):
            default = "" if field.default is msgspec.NODEFAULT else f" = {field.default!r}"
            if field.name != "rest":
                yield f"{form.__name__} {place} {field.name}: {shown(field.type)}{default}"


def main(arguments: list[str]) -> None:
    """Write what is missing."""
    folder = HERE / arguments[0] if arguments else folders()[-1]
    folder.mkdir(exist_ok=True)
    for sort in SORTS:
        there = {} if arguments else {name for one in folders() for name in read(one, sort)}
        with (folder / f"{sort}.hex").open("a") as file:
            for name, vector in vectors(sort).items():
                if name not in there and name not in read(folder, sort):
                    file.write(f"{name} {vector.hex()}\n")
    FIELDS.write_text("\n".join(dict.fromkeys([*FIELDS.read_text().splitlines(), *fields()])) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
