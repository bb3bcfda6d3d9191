"""Finds the files and variables that Compose reads for a project. `docker compose config` omits most."""

import contextlib
import json
import os
import re
import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from meshctl.compose.model.data import refusal
from meshctl.compose.model.project import Compose
from meshctl.errors import Failed
from meshctl.listing import Record

# Variables that keep each host's own value, because Docker's client would not work with another host's.
RESERVED = re.compile(
    r"PATH|PWD|TMPDIR|LD_(PRELOAD|LIBRARY_PATH|AUDIT)|MESHD_.*"
    r"|DOCKER_(HOST|CONTEXT|CONFIG|CERT_PATH|TLS|TLS_VERIFY|API_VERSION)"
)
INTERPOLATED = re.compile(r"\$\{?([A-Za-z_]\w*)", re.ASCII)
DOCUMENT_MARKER = re.compile(r"^(?:---|\.\.\.)(?!\S)", re.MULTILINE)
VALUELESS_LINE = re.compile(r"^[ \t]*(?:export[ \t]+)?([\w.-]+)[ \t]*$", re.MULTILINE)


@dataclass
class References:
    """The files and variables that a project names. Compose reports any mistake in them later."""

    exported: Mapping[str, str]  # the user's environment
    files: set[Path] = field(default_factory=set)  # including those that do not exist
    env_files: set[Path] = field(default_factory=set)  # those of the files that may have passwords
    names: set[str] = field(default_factory=set)
    visited: set[tuple[object, ...]] = field(default_factory=set)  # ends circular references

    def variables(self) -> dict[str, str | None]:
        """Return the user's value of each variable, or None if it is not exported."""
        return {name: self.exported.get(name) for name in sorted(self.names) if not RESERVED.fullmatch(name)}

    def add_project(self, command: Compose) -> None:
        """Add the main project or an included one. Raises Failed."""
        for name in command.env_files or [".env"]:
            self._add_env_file(_join(command.folder, name))
        for path in (_join(command.folder, name) for name in command.files):
            for document in self._read_once(path, command.folder):
                self._add_interpolated(document)
                for service in _mapping(document.get("services")).values():
                    self._add_service(command, command.folder, path, _mapping(service))
                for kind in ("configs", "secrets"):
                    for each in _mapping(document.get(kind)).values():
                        self.names.update(self._expand(command, _mapping(each).get("environment")))
                for each in _list(document.get("include")):
                    self._add_include(command, _mapping(each) or {"path": each})

    def _add_include(self, command: Compose, include: Record) -> None:
        base = command.folder
        files = self._paths(command, base, include.get("path"))
        if not files:
            return
        folder, *_ = self._paths(command, base, include.get("project_directory")) or [files[0].parent]
        env_files = self._paths(command, base, include.get("env_file")) or [folder / ".env"]
        env_files += [base / name for name in command.env_files or [".env"]]  # the outer project's values win
        self.add_project(Compose(folder, tuple(map(str, files)), None, tuple(map(str, env_files))))

    def _add_service(self, command: Compose, base: Path, file: Path, service: Record) -> None:
        self._add_interpolated(service)
        for given in (service.get("environment"), _mapping(service.get("build")).get("args")):
            self.names.update(name for name, value in _mapping(given).items() if value is None)
            self.names.update(each for each in _list(given) if isinstance(each, str) and "=" not in each)
        for each in _list(service.get("env_file")) + _list(service.get("label_file")):
            for path in self._paths(command, base, _mapping(each).get("path", each)):
                self._add_env_file(path)
        extends = _mapping(service.get("extends")) or {"service": service.get("extends")}
        if other := self._paths(command, base, extends.get("file")):
            file = other[0]
            base = file.parent
        for name in self._expand(command, extends.get("service")):
            for document in self._read_once(file, name):
                self._add_interpolated(document)  # Compose interpolates the whole file
                self._add_service(command, base, file, _mapping(_mapping(document.get("services")).get(name)))

    def _add_env_file(self, path: Path) -> None:
        self.files.add(path)
        self.env_files.add(path)
        if path.is_file():
            text = re.sub(r"(?m)^[ \t]*#.*", "", path.read_text("utf-8-sig", "replace"))
            self._add_interpolated(text)
            self.names.update(VALUELESS_LINE.findall(text))

    def _add_interpolated(self, value: object) -> None:
        text = json.dumps(value).replace("$$", " ")
        self.names.update(INTERPOLATED.findall(text))
        if re.search(r"""["'=-]~[/:"]""", text):
            self.names.add("HOME")

    def _read_once(self, path: Path, purpose: object) -> list[Record]:
        if (path, purpose) in self.visited or not path.is_file():
            return []
        self.visited.add((path, purpose))
        self.files.add(path)
        return read_yaml(path)

    def _paths(self, command: Compose, base: Path, value: object) -> list[Path]:
        names = self._expand(command, value)
        with environment(self.variables()):
            return [_join(base, os.path.expanduser(name)) for name in names]

    def _expand(self, command: Compose, value: object) -> list[str]:
        texts = [each for each in _list(value) if isinstance(each, str)]
        with environment(self.variables()):
            return [each for each in interpolate(command, texts) if each]


def find(command: Compose, exported: Mapping[str, str]) -> References:
    """Return a project's references, given the user's environment. Raises Failed."""
    found = References(exported)
    found.names.update(name for name in (*exported, *os.environ) if name.startswith("COMPOSE_"))
    listed = tuple(filter(None, exported.get("COMPOSE_ENV_FILES", "").split(",")))
    found.add_project(command._replace(env_files=command.env_files or listed))
    return found


def unmatched(command: Compose, former: Mapping[str, str | None]) -> dict[str, str | None]:
    """Return formerly exported variables, except those that have the same value in .env. Raises Failed."""
    names = {name for name in former if former[name] is not None and INTERPOLATED.fullmatch(f"${name}")}
    asked = sorted(names - {*os.environ, "COMPOSE_ENV_FILES", "HOME"})  # these have no effect in a file
    values = dict(zip(asked, interpolate(command, [f"${{{name}-(unset)}}" for name in asked]), strict=True))
    return {name: value for name, value in former.items() if values.get(name) != value}


def interpolate(command: Compose, texts: list[str]) -> list[str]:
    """Have Compose replace the variables in some texts. Raises Failed."""
    if not any("$" in each for each in texts):
        return texts
    env_files = tuple(each for each in command.env_files if (command.folder / each).is_file())
    probe = json.dumps(
        {"name": command.name or "probe", "x-texts": texts, "services": {}}, ensure_ascii=False
    )
    said = Compose(command.folder, ("-",), None, env_files).output("config", "--format=json", text=probe)
    return [each.replace("$$", "$") for each in json.loads(said)["x-texts"]]


def read_yaml(path: Path) -> list[Record]:
    """Return the documents of a Compose file, without interpolating its variables. Raises Failed."""
    # Unlike Compose, PyYAML's loaders reject tags such as !reset, and an anchor that is defined twice.
    events = yaml.parse(path.read_bytes(), getattr(yaml, "CBaseLoader", yaml.BaseLoader))
    try:
        return [_mapping(each) for each in _yaml_values(events, {})]
    except yaml.YAMLError as error:
        with contextlib.suppress(Failed):
            return _read_with_compose(path)
        mark = getattr(error, "problem_mark", None)
        where = f" in line {mark.line + 1}" if mark else ""
        raise refusal(f"{path} is not valid YAML{where}", "for details, run: docker compose config") from None


def _read_with_compose(path: Path) -> list[Record]:
    """Use Compose's parser, which accepts more than libyaml does, such as a dot in an anchor. Raises Failed.

    Compose would resolve the includes and environment files of a project, but leaves an extension as it is.
    """
    documents = DOCUMENT_MARKER.split(path.read_text("utf-8-sig", "replace"))
    probe = "name: probe\nservices: {}\nx-documents:\n"
    probe += "".join(f"-\n{textwrap.indent(each, '  ')}\n" for each in documents)
    command = Compose(Path("/"), ("-",), None, ("/dev/null",))
    said = command.output("config", "--format=json", "--no-interpolate", text=probe)
    return [_mapping(each) for each in json.loads(said)["x-documents"]]


def _yaml_values(events: Iterator[Any], anchors: Record) -> Iterator[Any]:
    """Yield the values up to the end of the current sequence or mapping."""
    value: Any
    for event in events:
        match event:
            case yaml.CollectionEndEvent():
                return
            case yaml.AliasEvent():
                value = anchors.get(event.anchor)
            case yaml.ScalarEvent():
                is_null = not event.style and event.value.lower() in ("", "~", "null")
                value = None if is_null else event.value
            case yaml.SequenceStartEvent():
                value = [*_yaml_values(events, anchors)]
            case yaml.MappingStartEvent():
                items = [*_yaml_values(events, anchors)]
                value = dict(zip(map(str, items[::2]), items[1::2], strict=True))
                for merged in _list(value.pop("<<", None)):
                    value = _mapping(merged) | value
            case _:
                continue
        anchors[event.anchor] = value
        yield value


@contextlib.contextmanager
def environment(variables: Mapping[str, str | None]) -> Iterator[None]:
    """Apply variables for a while. As arguments of `env`, they would show in the process list."""
    before = dict(os.environ)
    os.environ.setdefault("DOCKER_CONFIG", os.path.expanduser("~/.docker"))
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    try:
        yield
    finally:
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before)


def _join(base: Path, name: str) -> Path:
    return Path(os.path.normpath(base / name))


def _mapping(value: object) -> Record:
    return value if isinstance(value, dict) else {}


def _list(value: object) -> list[Any]:
    return value if isinstance(value, list) else [value]
