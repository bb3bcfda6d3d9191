"""Sets up namespaces with ip(8)."""

from meshctl.lab.host import wait_for


def ip_batch(netns, *commands):
    """Run several ``ip`` commands in one process, which costs much less than starting one for each."""
    netns.run("ip", "-batch", "-", input="".join(f"{command}\n" for command in commands))


def wait_for_address_event(netns, address):
    """Wait until the kernel has announced a new IPv6 address.

    It does that from a work queue, even without duplicate address detection, and then adds the local route.
    """
    command = ("ip", "-6", "route", "show", "table", "local", address)
    wait_for(f"the local route of {address}", 60, lambda: netns.run(*command, check=False).stdout)
