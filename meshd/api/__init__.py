"""The HTTP API on the local socket.

dispatch.py finds a request's route and authorises the caller. Each feature declares its own routes; routes.py
has only those that span features, such as status and metrics. The HTTP server itself is in system/http.
"""
