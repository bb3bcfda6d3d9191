"""Services: one address that balances connections over the healthy endpoints behind it.

manage.py creates, changes and removes services, and drain.py drains a backend. model/ defines services,
health/ checks their backends, and balancing/ programs the kernel.
"""
