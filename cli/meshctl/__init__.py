"""The command-line tool. It talks to the daemon only through the daemon's socket.

main.py maps each command to its module, client.py calls the daemon, and report.py prints errors. listing.py
formats, filters and sorts every list. tracing.py runs the steps of `meshctl trace`.
"""

__version__ = "0.2.0"
