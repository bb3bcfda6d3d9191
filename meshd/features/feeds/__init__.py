"""Read-only feeds from which Traefik and Prometheus learn about services and endpoints."""
