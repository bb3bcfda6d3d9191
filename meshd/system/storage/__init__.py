"""The files that this host keeps: its identity, the journal, and a copy of both that lasts until reboot.

identity.py, journal.py and bootcopy.py keep one each. restore.py recovers lost files from the copy.
"""
