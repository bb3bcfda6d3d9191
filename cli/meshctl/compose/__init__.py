"""``meshctl compose``: runs an unchanged Compose project across hosts.

The modules at this level have the commands. Each of these layers imports only from the later ones:

* deploy/ directs all hosts through `up --all`, `rollback`, `fetch` and `down --all`.
* remote/ starts a worker on each host over ssh, and calls its operations.
* checks/ makes a host's plan, and refuses one that would lose data.
* local/ carries out a plan on this host.
* files/ finds, copies and generates a project's files.
* model/ describes a project, its placement and the plan.
"""
