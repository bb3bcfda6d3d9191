"""The HTTP API on the local socket: server, routes and errors."""
