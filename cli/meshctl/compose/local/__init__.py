"""Carries out a plan on this host.

rollout.py starts and updates the services, takeover.py replaces Compose's own networks, and teardown.py
removes the project. locations.py has the cluster remember where the data is.
"""
