"""The WireGuard device of encrypted networks, provided by the kernel or by wireguard-go."""
