"""The Python process itself: logging, and the loading of code.

imports.py keeps unused libraries out of memory, and ondemand.py defers meshd's own modules. codecopy.py keeps
those modules importable after an upgrade has replaced their files. log.py sets up logging.
"""
