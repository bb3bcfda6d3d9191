"""Has something happen in the middle of a use case: a step of somebody else, a cancellation, a lock that is held."""

import inspect

import trio
import trio.testing


async def _do(event):
    if inspect.isawaitable(begun := event()):
        await begun


def before(owner, name, event):
    """Have ``event`` happen once, before the next call of an async method."""
    method = getattr(owner, name)

    async def once(*args):
        setattr(owner, name, method)
        await _do(event)
        return await method(*args)

    setattr(owner, name, once)


def after(owner, name, event):
    """Have ``event`` happen once, when the next call of an async method ends, however it does."""
    method = getattr(owner, name)

    async def once(*args):
        setattr(owner, name, method)
        try:
            return await method(*args)
        finally:
            await _do(event)

    setattr(owner, name, once)


async def waits_for(lock, job, *args):
    """Run a job. Tell whether it could not end while somebody else held the lock."""
    async with trio.open_nursery() as nursery, lock:
        nursery.start_soon(job, *args)
        await trio.testing.wait_all_tasks_blocked()
        return bool(nursery.child_tasks)
