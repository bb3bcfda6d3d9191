"""A project's files.

selection.py and references.py find those that Compose reads, and override.py generates those that limit the
project to this host. inputs.py collects the files that all hosts need, and inputcopies.py installs them.
manifest.py and history.py remember what was deployed, and inputedits.py finds what has changed since.
"""
