"""Diagnosis of this host and others: doctor, trace and ping.

fdb.py lists a network's FDB and neighbour entries. facts.py and faults.py have the shared types.
Each of these folders imports only from the later ones:

* doctor/ checks one host.
* trace/ runs the stages of a trace or a ping.
* checks/ judges the evidence about a path, without I/O.
* evidence/ gathers that evidence from one host's kernel.
"""
