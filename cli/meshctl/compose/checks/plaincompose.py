"""Refuses a project that meshctl reads differently from the user's own `docker compose` command.

meshctl runs Compose in the project's folder, with --file, and with only the variables that the files name.
"""

import os
from collections.abc import Iterator, Mapping

from meshctl.compose.files import override, references
from meshctl.compose.files.selection import Selection
from meshctl.compose.model.data import refusal
from meshctl.compose.model.project import Compose
from meshctl.listing import Record
from meshctl.table import abbreviate_names


def check(command: Compose, remembered: Record, given: Selection, exported: Mapping[str, str]) -> None:
    """Raise Failed if plain Compose, with the user's options and environment, resolves another project."""
    plain = _plain_command(command, remembered, given)
    # The user's own environment, except for the variables that choose and configure Docker.
    variables = dict.fromkeys(os.environ) | dict(exported)
    with references.environment({k: v for k, v in variables.items() if not references.RESERVED.fullmatch(k)}):
        wanted = plain.config()
    if keys := [*_differing_keys(wanted, command.config())]:
        raise refusal(
            f"plain Compose would give {abbreviate_names(keys)} another value than meshctl",
            "if .env is not beside the Compose file, add: --env-file .env",
            "if the files use ${PWD}, write those paths relative to the Compose file instead",
        )


def _plain_command(command: Compose, remembered: Record, given: Selection) -> Compose:
    if "files" not in remembered:  # --file would change where Compose looks for .env
        listed = (f"COMPOSE_FILE={os.pathsep.join(command.files)}", f"COMPOSE_PATH_SEPARATOR={os.pathsep}")
        return command._replace(files=(), variables=listed)

    def absolute(paths: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(os.path.normpath(command.folder / each) for each in paths)

    folder = override.project_folder(()) if given.files else command.folder
    return command._replace(
        folder=folder, files=absolute(command.files), env_files=absolute(command.env_files)
    )


def _differing_keys(one: object, other: object, path: str = "") -> Iterator[str]:
    if isinstance(one, dict) and isinstance(other, dict):
        for key in sorted(one.keys() | other.keys()):
            yield from _differing_keys(one.get(key), other.get(key), f"{path}.{key}".lstrip("."))
    elif one != other:
        yield path
