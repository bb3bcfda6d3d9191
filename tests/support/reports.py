"""Routes a reconciler's reports to callbacks."""


def reporting(**callbacks):
    """Return a ``report`` function that calls the callback named after each event's class with its fields."""
    return lambda event: callbacks.get(type(event).__name__, lambda *_: None)(*event)
