"""Records denied flows, and suggests rules for them.

recorder.py reads the flows from the kernel, flowends.py identifies their ends, and history.py keeps a limited
number of them. denied.py collects all hosts' flows, and suggest.py chooses the selectors.
internaldomains.py raises an alarm for denied calls to a domain's internal addresses.
"""
