"""meshd: a gossip-based, multi-host container network daemon.

ARCHITECTURE.md explains the layers. model/ defines the records, messages.py the protocol and config.py the
settings. startup.py loads the state, assembly.py builds the features, and daemon.py runs them.
"""

__version__ = "0.2.0"
