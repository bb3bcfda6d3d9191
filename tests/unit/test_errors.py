"""What programs read of an error."""

from meshd import errors


def test_each_kind_of_error_has_its_code_unless_it_is_given_one():
    codes = {
        "MeshdError": "failed", "BadRequest": "bad-request", "NotFound": "not-found", "Conflict": "conflict",
        "Unavailable": "unavailable", "Forbidden": "forbidden", "ConfigError": "config", "Expelled": "forgotten",
        "PeerError": "peer", "StateError": "state", "KernelError": "kernel",
    }  # fmt: skip
    assert {name: getattr(errors, name)("what").code for name in codes} == codes
    error = errors.Conflict("what", "hint", code="own", lines=["line"])
    assert (str(error), error.hint, error.code, error.lines) == ("what", "hint", "own", ["line"])


def test_the_kernels_words_follow_what_it_refused():
    error = errors.KernelError("device", "hint", errno=16, words="busy")
    assert (error.what, error.hint, error.errno, errors.KernelError("device").what) == (
        "device: busy",
        "hint",
        16,
        "device",
    )
