"""The command-line tool. It talks to the daemon only through the daemon's socket."""

__version__ = "0.2.0"
