"""The files that this host keeps: its identity, the journal, and the boot copy of both."""
