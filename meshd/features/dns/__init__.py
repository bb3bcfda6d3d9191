"""The name server: answers containers' DNS queries for cluster names and relays all other queries."""
