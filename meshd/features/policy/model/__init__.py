"""Selectors, rules and what they allow. No I/O."""
