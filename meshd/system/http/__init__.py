"""An HTTP/1.1 server for local sockets, and the way in which features declare their routes."""
