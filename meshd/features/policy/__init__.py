"""Network policy: which endpoints are isolated, and which traffic the rules allow (docs/guides/policy.md)."""
