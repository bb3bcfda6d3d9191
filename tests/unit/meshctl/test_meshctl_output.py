"""What is printed reaches a pipe at once, and a pipe without a reader is no error."""

import os
import sys

import pytest

from meshctl.output import StdoutClosed, write


def test_each_line_is_flushed_and_none_is_left_for_a_reader_that_has_gone(monkeypatch):
    theirs, ours = os.pipe2(os.O_NONBLOCK)
    with open(ours, "w") as pipe, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", pipe)
        with open(theirs, "rb") as reader:
            write("one\n")
            assert reader.read() == b"one\n"
        with pytest.raises(StdoutClosed):
            write("two\n")
