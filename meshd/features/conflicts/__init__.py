"""Reports the edits that have lost to concurrent ones."""
