"""What a host was told of its cluster when it came."""

import pytest

from meshd.errors import ConfigError
from meshd.system.storage import founding

OPERATOR, SECRET = "0a" * 32, "f9" * 32


@pytest.mark.parametrize(
    ("text", "told"),
    [
        (None, ("", "")),
        (f'operator = "{OPERATOR}"\nsecret = "{SECRET}"', (OPERATOR, SECRET)),
        (f'operator = ""\nsecret = "{SECRET}"', ("", SECRET)),
        (f'operator = "{OPERATOR}"\nof_a_later_version = 1', (OPERATOR, "")),
    ],
)
def test_the_file_beside_the_keyring_is_read_and_what_it_lacks_is_empty(tmp_path, text, told):
    if text is not None:
        (tmp_path / "cluster.toml").write_text(text)
    found = founding.read_cluster_toml(tmp_path / "keyring")
    assert (found.operator, found.secret) == told


@pytest.mark.parametrize("field", ["operator", "secret"])
@pytest.mark.parametrize("value", ["a" * 63, "a" * 65, "g" * 64])
def test_a_value_that_is_not_32_bytes_in_hex_is_named(tmp_path, field, value):
    (tmp_path / "cluster.toml").write_text(f'{field} = "{value}"')
    with pytest.raises(ConfigError, match=rf"cluster\.toml: .*{field}.*; nothing was changed") as caught:
        founding.read_cluster_toml(tmp_path / "keyring")
    assert "from another host" in caught.value.hint


@pytest.mark.parametrize("seed", ["host1:7947", "192.0.2.1", "::1"])
def test_an_extra_seed_that_is_no_address_and_port_is_refused(tmp_path, seed):
    (tmp_path / "cluster.toml").write_text(f'extra_seeds = ["{seed}"]')
    with pytest.raises(ConfigError, match="extra_seeds: each must be ADDRESS:PORT"):
        founding.read_cluster_toml(tmp_path / "keyring")
