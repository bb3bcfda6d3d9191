"""The core: protocols, records and plans, with no I/O and no clock or randomness of their own."""
