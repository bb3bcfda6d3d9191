"""Two hosts have a key that no third can know; only the operator's signature expels."""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshd.core.wire import hostkeys

A, B = b"a" * 16, b"b" * 16
SECRETS = b"\1" * 32, b"\2" * 32, b"\3" * 32
PUBLIC = tuple(map(hostkeys.public_key, SECRETS))


def test_pairwise_key_is_unique_to_two_hosts_and_one_direction():
    asked = hostkeys.derive_pairwise_key(SECRETS[0], PUBLIC[1], (A, B))
    assert hostkeys.derive_pairwise_key(SECRETS[1], PUBLIC[0], (A, B)) == asked
    others = [
        hostkeys.derive_pairwise_key(SECRETS[2], PUBLIC[1], (A, B)),
        hostkeys.derive_pairwise_key(SECRETS[1], PUBLIC[0], (B, A)),
    ]
    assert asked not in others


def test_expulsion_signature_is_bound_to_cluster_host_and_sequence_number():
    operator = Ed25519PrivateKey.from_private_bytes(b"\4" * 32)
    public, text = operator.public_key().public_bytes_raw(), hostkeys.expulsion_text_to_sign(A, B, 1)
    signature = operator.sign(text)
    assert hostkeys.verify_signature(public, signature, text)
    changed = [
        hostkeys.expulsion_text_to_sign(B, B, 1),
        hostkeys.expulsion_text_to_sign(A, A, 1),
        hostkeys.expulsion_text_to_sign(A, B, 2),
    ]
    assert not any(hostkeys.verify_signature(public, signature, each) for each in changed)
    assert not hostkeys.verify_signature(PUBLIC[0], signature, text)
    assert not hostkeys.verify_signature(b"", b"", text)
