"""Validation and planning of networks: names, subnets, options and conflicts.

request.py builds a new network's record, with a default subnet from pools.py, and a VNI and MTU from
encap.py. Options have their own modules, such as encrypted.py, kubernetes.py and allowed.py.
"""
