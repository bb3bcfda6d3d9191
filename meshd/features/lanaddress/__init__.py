"""LAN addresses: addresses of services that one host at a time answers for, and that outlive that host."""
