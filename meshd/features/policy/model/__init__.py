"""Selectors, rules and what they allow. No I/O.

decide.py defines which flows a policy allows. records.py derives the policy from the records, even if some
have not arrived. selectors.py parses selectors and ports, and order.py puts several changes in a safe order.
"""
