"""An HTTP/1.1 server for local sockets, and the way in which features declare their routes.

server.py accepts connections, and credentials.py identifies the caller. route.py says which calls need root.
"""
