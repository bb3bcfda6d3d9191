"""Validation and planning of networks: names, subnets, options and conflicts."""
