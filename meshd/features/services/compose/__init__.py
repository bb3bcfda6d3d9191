"""Services that containers declare in labels, and warnings about Compose projects."""
