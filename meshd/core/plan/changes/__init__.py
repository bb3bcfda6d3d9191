"""Computes the operations that bring the kernel to the desired state."""
