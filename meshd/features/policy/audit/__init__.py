"""Records denied flows, and suggests rules for them."""
