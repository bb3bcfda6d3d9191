"""Creates, reads, moves and deletes network devices.

links.py writes devices, and linkdump.py reads them. containers.py finds a macvlan inside a container, and
uppers.py the other devices on its parent. portmove.py moves a NIC into a bridge without losing connections.
"""
