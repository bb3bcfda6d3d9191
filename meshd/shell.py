"""Builds the shell commands that hints and remedies print.

Host, network and interface names may contain characters that a shell interprets, so every word is quoted.
"""

import shlex


def quote_command(*words: object) -> str:
    """Return a command line in which each of ``words`` is one argument."""
    return shlex.join(map(str, words))


def meshctl(*words: object) -> str:
    """Return a meshctl command line."""
    return quote_command("meshctl", *words)


def forget_host_command(host: str = "HOST") -> str:
    """Return the command that removes a host that is permanently off."""
    if host.startswith("-"):  # meshctl would read such a host name as an option
        return meshctl("forget", "--fenced", "--", host)
    return meshctl("forget", host, "--fenced")


def recreate_advice(network: str, edit: str = "") -> str:
    """Say how to recreate a network without losing its policy and services.

    ``edit`` is the change to the network's table in the exported file, such as "set `mtu = 1400`".
    """
    file = "exported.toml"  # not mesh.toml, which may be the operator's own file
    table = f'[network."{network}"]' if "." in network else f"[network.{network}]"
    steps = [f"run `{meshctl('export')} > {file}`"]
    if edit:
        steps.append(f"{edit} under {table} in that file")
    replace = f"{meshctl('network', 'rm', network)} && {meshctl('apply', '-f', file)}"
    return f"recreate the network: {', '.join(steps)}, detach its endpoints, and run `{replace}`"
