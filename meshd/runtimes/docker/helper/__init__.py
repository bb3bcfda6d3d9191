"""The code that runs as root, in the units meshd-docker-names (namesender.py) and -sync (synccommand.py).

It imports nothing else of runtimes/docker. The daemon imports its message types, and talks to it through
helperlink.py. A helper of an earlier release may outlive an upgrade, so those messages must stay compatible.

* Names and labels: engine.py reads them, and joining.py does so before a container's first packet.
* Former addresses: starts.py finds the container for which dockerd requests an address.
* DNS: intercept.py opens sockets inside a container, and sandboxes.py follows what Docker's resolver knows.
* Crashes: exits.py sees containers end, and runs.py reads their state.
* Published ports: bindaddress.py reads Docker's default address.
* Compose projects: projects.py lists their containers and volumes.
"""
