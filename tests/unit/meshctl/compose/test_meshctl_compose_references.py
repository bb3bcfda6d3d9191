"""Which files and variables a Compose project uses."""

import pytest

from meshctl.compose.files import inputs, references
from meshctl.compose.model.project import Compose
from meshctl.errors import Failed


def project(folder, text, others=None):
    for name, content in {"compose.yaml": text, **(others or {})}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)
    return Compose(folder, ("compose.yaml",))


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ('services: {a: {image: "$A:${B:-${C}}"}}', "A B C"),
        ('services: {a: {command: "$$A $$$B"}}  # $C', "B"),
        ("services: {a: {environment: [A, B=1], build: {args: [C]}}}", "A C"),
        ('services: {a: {environment: {A: , B: "", C: null, D: "null"}}}', "A C"),
        ("x-a: &a {A: , B: }\nservices: {a: {environment: {<<: [*a], B: 1}}}", "A"),
        ("x-a: &a [A]\nx-b: &a [B]\nservices: {a: {environment: *a}}", "B"),
        ("services: !reset {}\n---\nservices: {a: {environment: !override [A]}}", "A"),
        ("secrets: {a: {environment: A}}\nconfigs: {b: {environment: B}, c: {content: $C}}", "A B C"),
        ('services: {a: {volumes: ["~/a:/a"]}}', "HOME"),
        ("services: {a: {environment: [PATH, DOCKER_HOST, DOCKER_TAG]}}", "DOCKER_TAG"),
        ("services: [1]\ninclude: {a: 1}\nsecrets: x", ""),
    ],
)
def test_a_used_variable_that_is_not_exported_is_unset(tmp_path, text, names):
    assert inputs.find_variables(project(tmp_path, text), {"OTHER": "1"}) == dict.fromkeys(names.split())


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_exported_variables_reach_env_files_and_compose_itself(tmp_path, newline):
    lines = newline.join(["\ufeffA", "X=${B}", "# $OTHER", "export C", ""])
    command = project(tmp_path, "services: {a: {env_file: a.env}}", {"a.env": lines, ".env": "Y=$D"})
    used = dict.fromkeys(["A", "B", "C", "D", "COMPOSE_PROFILES"], "1")
    assert inputs.find_variables(command, used | {"OTHER": "1", "X": "1"}) == used


def test_paths_are_relative_to_the_file_that_names_them(tmp_path):
    main = """
    include: [db/db.yaml, {path: [x/a.yaml], project_directory: y, env_file: z.env}]
    services: {web: {extends: {file: lib/base.yaml, service: web}, label_file: labels}}
    """
    others = {
        "db/db.yaml": "include: [../compose.yaml]\nservices: {db: {env_file: [{path: db.env}]}}",
        "x/a.yaml": "services: {a: {env_file: a.env}}",
        "lib/base.yaml": "services: {web: {extends: b}, b: {env_file: b.env}, unused: {env_file: no.env}}",
    }
    names = {
        *others,
        "compose.yaml",
        ".env",
        "db/.env",
        "db/db.env",
        "y/a.env",
        "z.env",
        "lib/b.env",
        "labels",
    }
    assert references.find(project(tmp_path, main, others), {}).files == {tmp_path / each for each in names}


def test_invalid_yaml_is_refused_with_its_line(tmp_path):
    with pytest.raises(Failed, match="not valid YAML in line 2"):
        inputs.find_variables(project(tmp_path, "services:\n  a: b: c\n"), {})
