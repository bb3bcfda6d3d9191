"""The options that select a project, which all ``meshctl compose`` commands share."""

import os
import re
from typing import NamedTuple

import click

from meshctl.compose.files import manifest, override
from meshctl.compose.model.project import Compose
from meshctl.errors import Failed
from meshctl.group import combine_options, repeatable_option
from meshctl.listing import Record
from meshctl.output import Invocation
from meshctl.params import WORD

FILE = click.Path(exists=True, dir_okay=False)
FILE_HELP = "Compose file, as in docker compose."

_other_options = combine_options(
    click.option(
        "-p", "--project-name", type=WORD, metavar="NAME", help="Project name, as in docker compose."
    ),
    repeatable_option(
        "--env-file", "env_files", type=FILE, text="File with variables, as in docker compose."
    ),
    repeatable_option("--profile", "profiles", type=WORD, metavar="NAME", text="Enable a Compose profile."),
)
project_options = combine_options(
    repeatable_option("-f", "--file", "files", type=FILE, text=FILE_HELP), _other_options
)
project_options_without_f = combine_options(
    repeatable_option("--file", "files", type=FILE, text=FILE_HELP), _other_options
)


class Selection(NamedTuple):
    """The values of ``project_options``."""

    files: tuple[str, ...]
    env_files: tuple[str, ...]
    profiles: tuple[str, ...]
    name: str | None

    @classmethod
    def of(cls, ctx: click.Context) -> "Selection":
        """Combine the options before and after the command."""
        before = (ctx.parent or ctx).params
        after = ctx.params
        files, env_files, profiles = (before[key] + after[key] for key in ("files", "env_files", "profiles"))
        return cls(files, env_files, profiles, after["project_name"] or before["project_name"])

    def locate(self) -> tuple[Compose, Record]:
        """Return the command for the user's own files, and the options to remember. Raises Failed."""
        command, options = override.locate_user_files(self.files, self.name, self.env_files)
        return command._replace(profiles=self.profiles), options

    def project_name(self) -> str:
        """Return the project's name, if possible without its files, which may be broken. Raises Failed."""
        name = self.name or os.environ.get("COMPOSE_PROJECT_NAME")
        folder = override.project_folder(self.files)
        if not (name or self.files or self.env_files) and (last := override.deployed_project(folder)):
            name = last if manifest.read_base(last, folder).deployment else None  # a copy has the loader too
        name = name or self.locate()[0].read().name
        if not re.fullmatch("[a-z0-9][a-z0-9_-]*", name):
            raise Failed(f"{name} is not a valid project name", "see docker compose ls", unchanged=True)
        return name


def host_name(invocation: Invocation, *, changing: bool) -> str:
    """Return this host's name. Raises Failed if a command that is ``changing`` something lacks root."""
    name = str(invocation.client.get("status")["host"]["name"])
    if changing and os.geteuid():
        raise Failed("this command needs root", "run it with sudo", unchanged=True)
    return name
