"""Membership and failure detection: SWIM with Lifeguard. No I/O."""
