"""Read-only feeds from which Traefik and Prometheus learn about services and endpoints.

traefik.py and prometheus.py build the feeds. documents.py and guard.py decide who may read them.
"""
