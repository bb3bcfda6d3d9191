"""Applies the desired state through netlink and nftables. No other package touches the kernel."""
