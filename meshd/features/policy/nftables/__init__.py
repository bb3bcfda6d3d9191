"""The nftables rules and set elements that enforce a policy. No I/O."""
