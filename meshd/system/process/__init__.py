"""The Python process itself: logging, and the loading of code.

imports.py keeps unused libraries out of memory. codecopy.py keeps them importable after an upgrade has
replaced their files. log.py sets up logging.
"""
