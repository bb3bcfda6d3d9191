"""Judges the evidence about one path. No I/O.

path.py divides the path into legs (legs.py), and runs the checks in checks.py, container_checks.py,
host_checks.py and loss_checks.py.
"""
