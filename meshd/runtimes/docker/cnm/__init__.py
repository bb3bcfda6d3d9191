"""The network and IPAM drivers of Docker's Container Network Model (CNM).

plugin.py dispatches Docker's calls (protocol.py) to driver.py, ipam.py and ports.py.
"""
