"""The commands that talk to the daemon, one module for each group.

Most modules have their command's name. But `members`, `config` and `diff` are in cluster.py; `reload`,
`drain`, `leave` and `forget` in lifecycle.py; `expel` in key.py; and `capture` and `top` in watch.py.
"""
