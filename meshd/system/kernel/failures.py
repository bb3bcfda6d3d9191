"""Turns the errors of system calls and netlink requests into a KernelError that says what was being done."""

import errno
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager

from meshd.errors import KernelError


def with_context(what: str, error: KernelError | OSError) -> KernelError:
    """Return an error about ``what``, with the errno and the kernel's message from ``error``."""
    if isinstance(error, OSError):
        return KernelError(what, errno=error.errno or 0, words=error.strerror or str(error))
    return KernelError(what, error.hint, errno=error.errno, words=error.words)


@contextmanager
def as_kernel_error(what: str) -> Iterator[None]:
    """Raise an OSError from the block as a KernelError about ``what``."""
    try:
        yield
    except OSError as error:
        raise with_context(what, error) from None


def first_error(answers: Iterable[KernelError | None], ignore: Container[int] = ()) -> KernelError | None:
    """Return the first error among the answers to some requests, skipping the errnos in ``ignore``."""
    return next((error for error in answers if error is not None and error.errno not in ignore), None)


def raise_first_error(what: str, answers: Iterable[KernelError | None], ignore: Container[int] = ()) -> None:
    """Raise the first error in ``answers`` whose errno is not in ``ignore``, as an error about ``what``."""
    if error := first_error(answers, ignore):
        raise with_context(what, error)


def no_device_error(name: str) -> KernelError:
    """Return the error for a device that does not exist."""
    return KernelError(f"device {name}", errno=errno.ENODEV, words="does not exist")


def name_taken_error(name: str) -> KernelError:
    """Return the error for another program's device that has one of our names."""
    what = f"device {name} was not changed"
    hint = "delete or rename it, if nothing else needs it"
    return KernelError(what, hint, errno=errno.EEXIST, words="it exists without meshd's mark")
