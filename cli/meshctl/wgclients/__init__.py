"""WireGuard clients (docs/guides/clients.md): their configuration file and their root helper.

wgquick.py writes the file. helper.py keeps a namespace for each client, which limits its reach (router.py).
"""
