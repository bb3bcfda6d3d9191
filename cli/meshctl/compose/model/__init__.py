"""Describes a project and where it runs.

A plan (plan.py) combines the project (project.py), the placement file (placement.py) and the hosts'
containers (survey.py). data.py, networks.py and balance.py derive its volumes, networks and services.
"""
