"""`meshctl apply` and `meshctl export`: the cluster as one TOML file, the *manifest* (docs/guides/apply.md).

This package knows no kind of object. Each feature supplies a ``Section`` (section.py) from its own module
``manifest``, and routes.py runs the sections. tables.py reads values from the file; output.py writes them.
ownership.py remembers which objects each file has listed.
"""
