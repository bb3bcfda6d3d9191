"""Install meshd on a host, and bring the host into a cluster.

install.py lists the installed files in ``PLACES``, and uninstall.py removes them. join.py implements both
`init` and `join`, and token.py the format of join tokens.
"""
