"""The features that serve container runtimes."""
