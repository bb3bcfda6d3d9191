"""The policy in `apply` and `export`: section.py, with parsing in document.py and tests in checks.py."""
