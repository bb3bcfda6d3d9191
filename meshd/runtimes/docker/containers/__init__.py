"""Follows Docker's containers in the daemon, from the helper's reports.

containernames.py receives their names and labels, and describe.py writes these into the endpoints.
requesters.py works out which container asks for an address. crashes.py judges how containers have ended,
crashwatch.py gossips the result, and crashalarms.py reports it.
"""
