"""The files that this host keeps: its identity, the journal, and a copy of both that lasts until reboot."""
