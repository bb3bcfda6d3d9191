"""Explains verdicts for `policy test` and `trace`."""
