"""Our nftables tables, other programs' firewalls, and connection tracking."""
