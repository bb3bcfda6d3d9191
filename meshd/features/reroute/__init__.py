"""Keeps running containers' routes in step with their network's subnets.

The daemon cannot enter a container. The Docker helper changes the routes in Docker's containers, and
`meshctl network reroute` those in all others. outdated.py finds the changes, and feature.py has them made.
"""
