"""The WireGuard device of encrypted networks, provided by the kernel or by wireguard-go.

tunnel.py configures the device. The routes in barrier.py keep these networks from sending clear text.
"""
