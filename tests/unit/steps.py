"""For modules that decide only who acts and in which order: each step's own rule is tested with its module."""

import inspect


class Steps(list):
    """Names of the functions called, in order. ``args``: of each one's last call."""

    def __init__(self, monkeypatch):
        self._monkeypatch = monkeypatch
        self.args = {}

    def watch(self, name, owner, attribute, instead=None):
        """Note calls of a function. ``instead``: a plain function that takes its place."""
        real = getattr(owner, attribute)

        def call(*args, **more):
            self.append(name)
            self.args[name] = args
            return (instead or real)(*args, **more)

        async def awaited(*args, **more):
            result = call(*args, **more)
            return await result if inspect.isawaitable(result) else result

        self._monkeypatch.setattr(owner, attribute, awaited if inspect.iscoroutinefunction(real) else call)

    def skip(self, name, owner, attribute):
        """Note calls of a function, which does nothing."""
        self.watch(name, owner, attribute, lambda *_, **__: None)

    def take(self):
        """Return the names since the last time."""
        taken, self[:] = [*self], []
        return taken


def raising(error):
    """Return a function that fails."""

    def fail(*_, **__):
        raise error

    return fail
