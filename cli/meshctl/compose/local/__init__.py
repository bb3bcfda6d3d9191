"""Carries out a plan on this host.

rollout.py starts and updates the services, and readback.py compares their containers with the project.
takeover.py replaces Compose's own networks, and teardown.py removes the project. locations.py has the cluster
remember where the data is.
"""
