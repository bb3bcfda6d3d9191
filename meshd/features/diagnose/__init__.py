"""Diagnosis of this host and others: doctor, trace and ping.

trace.py outlines the stages of a trace. evidence.py gathers a host's evidence, and path.py judges it with the
checks in checks.py, container_checks.py, host_checks.py and loss_checks.py. ping.py applies them to
the paths between two hosts. doctor.py checks one host, including clashes with other programs' marks and
routing tables (collisions.py) and sysctls that do not apply to meshd's traffic (hostsettings.py).
"""
