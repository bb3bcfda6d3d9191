"""The features, one package each.

Start reading a package at its feature.py, which lists its hooks, routes and metrics (see base.py). A module
or folder named ``manifest`` has the feature's part of `apply` and `export`.
"""
