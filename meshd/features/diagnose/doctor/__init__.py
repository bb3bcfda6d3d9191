"""``meshctl doctor``: checks one host.

doctor.py runs the checks, including those for clashes with other programs' marks and routing tables
(collisions.py) and for sysctls that do not apply to meshd's traffic (hostsettings.py).
"""
