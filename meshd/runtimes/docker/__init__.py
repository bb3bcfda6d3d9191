"""Docker's network and IPAM drivers (CNM)."""
