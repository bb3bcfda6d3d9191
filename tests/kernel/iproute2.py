"""Sets up namespaces with ip(8)."""


def ip_batch(netns, *commands):
    """Run several ``ip`` commands in one process, which costs much less than starting one for each."""
    netns.run("ip", "-batch", "-", input="".join(f"{command}\n" for command in commands))
