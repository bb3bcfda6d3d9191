"""Guests: virtual machines that join a network through a hypervisor's tap (docs/guides/guests.md).

A guest has an ordinary endpoint, whose veth pair stays on the host. tc filters join that pair to the tap.

attach.py creates the endpoint, and migration.py moves it between hosts. keeper.py maintains the filters, and
ends the endpoint with its tap. addresses.py chooses its addresses, responder.py answers DHCP, and monitor.py
reports guests that are misconfigured.
"""
