"""Membership and failure detection: SWIM with Lifeguard. No I/O.

core.py is the state machine, and members.py decides between conflicting claims about a host. local_member.py
refutes claims about this host, and notices a second daemon with its identity. verdicts.py lets a host answer
before others believe that it has failed. cutlinks.py finds members that only other hosts reach, and
sweep.py all those that a partition has cut off. overload.py slows detection down while the cluster is short
of CPU time.
"""
