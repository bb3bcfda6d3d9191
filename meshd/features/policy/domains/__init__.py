"""Rules for domain names."""
