"""Acceleration: tc-BPF programs that carry overlay packets past the bridge and the host's firewall."""
