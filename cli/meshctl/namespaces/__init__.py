"""The client's side of an attach: entering network namespaces and configuring the devices in them.

netns.py runs a function inside a namespace, and interface.py configures an endpoint's interface there.
evidence.py, probe.py and lookup.py are the parts of `meshctl trace` that run inside a container.
"""
