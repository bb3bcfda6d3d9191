"""Computes the desired kernel state from the cluster's records, and the steps to reach it. No I/O."""
