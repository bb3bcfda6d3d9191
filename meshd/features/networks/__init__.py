"""Creating, changing and removing networks.

networks.py, update.py and removal.py carry out the commands; networks.py also refuses new endpoints on a
drained host. adopted.py rebuilds a lost record from the kernel. twins.py handles networks that have the same
name, and policy/twins.py merges them. overlaps.py and detours.py report what keeps the host's packets from a
network. Requests are validated in core/state/networks.
"""
