"""Load balancing in the kernel."""
