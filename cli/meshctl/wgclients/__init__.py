"""WireGuard clients (docs/clients.md): their configuration file, and the root helper that serves them."""
