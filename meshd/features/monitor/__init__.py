"""Watches the data plane: probes the VXLAN and WireGuard paths to other hosts."""
