"""Address ownership and allocation."""
