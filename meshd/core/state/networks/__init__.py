"""Validation and planning of networks: names, subnets, options and conflicts.

request.py builds a new network's record, with a default subnet from pools.py, and a VNI and MTU from
encap.py. It also declares the options, some of which have their own modules, such as encrypted.py.
"""
