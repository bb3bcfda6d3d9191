"""Diagnosis of this host and others: doctor, trace and ping.

trace.py outlines the stages of a trace, and checks.py has the causes of packet loss. ping.py applies them to
the paths between two hosts. doctor.py checks one host, including clashes with other programs' marks and
routing tables (collisions.py) and sysctls that do not apply to meshd's traffic (hostsettings.py).
"""
