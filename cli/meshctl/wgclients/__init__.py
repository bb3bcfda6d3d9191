"""WireGuard clients (docs/guides/clients.md): their configuration file and their root helper."""
