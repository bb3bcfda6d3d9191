"""Finds out which backends are healthy.

checker.py runs the health checks, and linkwatch.py watches containers' interfaces. While another host's
daemon is down, liveness.py probes its backends, and absence.py tells a restart from a shutdown. monitor.py
raises the alarms. core/state/readiness.py decides which backends get connections.
"""
