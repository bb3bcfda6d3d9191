"""Services: one address that balances connections over the healthy endpoints behind it."""
