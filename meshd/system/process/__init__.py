"""The Python process itself: logging, and the loading of code."""
