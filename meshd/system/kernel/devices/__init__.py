"""Creates, reads, moves and deletes network devices."""
