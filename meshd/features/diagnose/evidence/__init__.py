"""Gathers one host's evidence about a path.

evidence.py is the entry point. survey.py reads the kernel's devices, routes and counters, packet_trace.py
follows the probes through netfilter, and inside.py surveys a container's namespace.
"""
