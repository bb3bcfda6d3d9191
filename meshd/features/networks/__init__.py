"""Creating, changing and removing networks."""
