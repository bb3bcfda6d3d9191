"""Rules for domain names.

replies.py allows a DNS reply's addresses before the container receives it; lookups.py decides for how long.
"""
