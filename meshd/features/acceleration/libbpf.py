"""The functions of libbpf 1.x that meshd calls. The library is opened on first use.

A function that returns a number reports a failure as a negative errno.
"""

import ctypes
import functools
from ctypes import c_char_p, c_int, c_size_t, c_uint32, c_uint64, c_void_p
from typing import Any

from meshd.errors import MeshdError

LIBRARY = "libbpf.so.1"

# For each function: the result's type, then the arguments' types.
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "libbpf_set_print": (c_void_p, c_void_p),
    "libbpf_num_possible_cpus": (c_int,),
    "bpf_object__open_mem": (c_void_p, c_char_p, c_size_t, c_void_p),
    "bpf_object__load": (c_int, c_void_p),
    "bpf_object__close": (None, c_void_p),
    "bpf_object__next_program": (c_void_p, c_void_p, c_void_p),
    "bpf_object__find_program_by_name": (c_void_p, c_void_p, c_char_p),
    "bpf_object__find_map_fd_by_name": (c_int, c_void_p, c_char_p),
    "bpf_program__set_log_buf": (c_int, c_void_p, c_void_p, c_size_t),
    "bpf_program__fd": (c_int, c_void_p),
    "bpf_link_create": (c_int, c_int, c_int, c_int, c_void_p),
    "bpf_prog_query": (c_int, c_int, c_int, c_uint32, c_void_p, c_void_p, c_void_p),
    "bpf_map_lookup_and_delete_elem": (c_int, c_int, c_char_p, c_void_p),
    "bpf_map_get_next_key": (c_int, c_int, c_char_p, c_void_p),
    "bpf_map_lookup_batch": (c_int, c_int, c_void_p, c_void_p, c_void_p, c_void_p, c_void_p, c_void_p),
    "bpf_map_update_elem": (c_int, c_int, c_char_p, c_char_p, c_uint64),
    "bpf_map_delete_elem": (c_int, c_int, c_char_p),
    "bpf_map_lookup_elem": (c_int, c_int, c_char_p, c_void_p),
}


class Unsupported(MeshdError):
    """This host lacks something that acceleration needs. Nothing was changed."""

    code = "unsupported"


@functools.cache
def load_libbpf() -> ctypes.CDLL:
    """Return libbpf, with its own log turned off. Raises Unsupported."""
    try:
        opened = ctypes.CDLL(LIBRARY, use_errno=True)
    except OSError:
        raise Unsupported(
            f"{LIBRARY} is not installed", "install the package libbpf1 (apt) or libbpf (dnf)"
        ) from None
    for name, (result, *arguments) in _SIGNATURES.items():
        function = getattr(opened, name)
        function.restype = result
        function.argtypes = arguments
    opened.libbpf_set_print(None)
    return opened
