"""Compose projects as people save them. The values are those of `docker compose config` 5.5.1."""

import os
from collections.abc import Mapping
from pathlib import Path

import pytest

from prism_client.compose.model import ComposeError, Project
from prism_client.compose.reader import read_project
from prism_contract.limits import ENV_ENTRIES_MAX

_WEB = "services:\n  web:\n    image: host\n"


def read(directory: Path, files: Mapping[str, str | bytes], **variables: str) -> Project:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return read_project(directory, variables=variables)


def env_of(project: Project) -> dict[str, str]:
    return dict(project.services[0].options["env"])


def web(environment: str) -> str:
    return f"{_WEB}    environment: {environment}\n"


@pytest.mark.parametrize(
    "text",
    [
        web("\n      A:\tb?c\t"),
        web("\n      A: b?c\t# why"),
        web("[A=b?c]"),
        web("{UNSET:, A: b?c, OTHER:}"),
        "x-1: &a old\nx-2: &a b?c\n" + web("{A: *a}"),
        "x-1: &a.b b?c\nx-2: &a_b old\n" + web("{A: *a.b}"),
        "x-é: &.a/e b?c\n" + web("\n      A: *.a/e # é"),
        "x-1: &a b?c\n---\n" + web("{A: *a}"),
        "\ufeff# é\r\n" + web("{UNSET:, A: b?c}").replace("\n", "\r\n"),
        '{\n\t"services": {\n\t\t"web": {"image": "host", "environment": {"A": "b?c"}}}}',
    ],
)
def test_yaml_that_docker_reads_is_read(tmp_path: Path, text: str) -> None:
    assert env_of(read(tmp_path, {"compose.yaml": text})) == {"A": "b?c"}


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("compose.override.yaml", b"services:\n\tweb: {}\n", "line 2: is not YAML: has a tab"),
        ("compose.override.yaml", b"#\n\x1a", "line 2: is not YAML: has the control character"),
        ("compose.override.yaml", b"#\n# \xe9\n", "line 2: is not UTF-8"),
        ("compose.override.yaml", _WEB.encode("utf-16"), "line 1: is UTF-16"),
        (
            "compose.override.yaml",
            b"#\nx-a: !override {b: !reset c}",
            "line 2: Docker reads !reset",
        ),
        ("compose.override.yaml", b"#\nx: *.txt", "line 2: is not YAML: there is no anchor '.txt'"),
        (".env", "A=1".encode("utf-16"), "line 1: is UTF-16"),
        (".env", b"A=1\nB C=2\n", "line 2: use NAME=VALUE"),
        ("a.env", b"A=1\nB='a\n\xe9'\n", "line 3: is not UTF-8"),
        ("a.env", b"A=1\n\xe9=1\n", "line 2: is not UTF-8"),
        ("raw.env", b"A=1\nexport B=1\n", "line 2: use NAME=VALUE"),
        ("raw.env", b"A=1\nB=\xe9\n", "line 2: is not UTF-8"),
    ],
)
def test_an_error_begins_with_the_file_and_the_line(
    tmp_path: Path, name: str, content: bytes, message: str
) -> None:
    text = f"{_WEB}    env_file: [a.env, {{path: raw.env, format: raw}}]\n"
    with pytest.raises(ComposeError) as caught:
        read(tmp_path, {"compose.yaml": text, "a.env": "", "raw.env": "", name: content})
    assert caught.value.message.startswith(f"{tmp_path / name}: {message}")


@pytest.mark.parametrize(
    ("entry", "content", "expected"),
    [
        ("a.env", b"# \xe9\r\nA=1 # \xe9\r\nB='2' # \xe9\r\n", {"A": "1", "B": "2"}),
        ("a.env", b'\xef\xbb\xbfA=\xc2\xa0"\\0101"\r\nSET\r\n', {"A": "A", "SET": "x"}),
        ("a.env", b"A=1\nSET", {"A": "1", "SET": "x"}),
        ("a.env", b"A='a\r\nb'\r\nB=${U:-{{a}}}", {"A": "a\r\nb", "B": "{{a}}"}),
        (
            "{path: a.env, format: raw}",
            b"\xef\xbb\xbf A='$SET' # b\r\n# c\r\nSET\r\nUNSET",
            {"A": "'$SET' # b", "SET": "x"},
        ),
    ],
)
def test_env_files_are_read_as_editors_save_them(
    tmp_path: Path, entry: str, content: bytes, expected: dict[str, str]
) -> None:
    files = {"compose.yaml": f"{_WEB}    env_file: [{entry}]\n".encode(), "a.env": content}
    assert env_of(read(tmp_path, files, SET="x")) == expected


def test_too_many_variables_are_refused_with_their_service(tmp_path: Path) -> None:
    lines = "".join(f"A{number}=1\n" for number in range(ENV_ENTRIES_MAX + 1))
    with pytest.raises(ComposeError, match=r"services\.web\.environment: \d+ variables"):
        read(tmp_path, {"compose.yaml": f"{_WEB}    env_file: a.env\n", "a.env": lines})


def test_a_service_that_does_not_run_needs_no_env_file(tmp_path: Path) -> None:
    text = f"{_WEB}  tool: {{image: host, profiles: [tools], env_file: missing.env}}\n"
    assert len(read(tmp_path, {"compose.yaml": text}).services) == 1


@pytest.mark.parametrize(
    ("dotenv", "variables", "expected"),
    [
        ("B=1", {}, "override 1"),
        (f"COMPOSE_FILE=compose.yaml{os.pathsep}ci/a.yaml", {}, "ci "),
        ("COMPOSE_FILE=compose.yaml,ci/a.yaml\nCOMPOSE_PATH_SEPARATOR=,", {}, "ci "),
        ("COMPOSE_FILE=ci/a.yaml", {}, "ci 2"),
        ("COMPOSE_FILE=ci/a.yaml\nB=1", {"COMPOSE_FILE": "compose.yaml"}, "main 1"),
        ("B=1", {"COMPOSE_ENV_FILES": "ci/.env"}, "override 2"),
        ("B=1", {"COMPOSE_DISABLE_ENV_FILE": "true"}, "override "),
    ],
)
def test_the_variables_of_compose_choose_the_files(
    tmp_path: Path, dotenv: str, variables: dict[str, str], expected: str
) -> None:
    names = {"compose.yaml": "main", "compose.override.yaml": "override", "ci/a.yaml": "ci"}
    files = {name: web(f"[A={value} $B]") for name, value in names.items()}
    project = read(tmp_path, files | {".env": dotenv, "ci/.env": "B=2"}, **variables)
    assert env_of(project) == {"A": expected}


def test_an_env_file_cannot_move_the_project_outside(tmp_path: Path) -> None:
    (tmp_path / "other.yaml").write_text(_WEB)
    with pytest.raises(ComposeError, match=r"COMPOSE_FILE: \.\./other\.yaml: is outside"):
        read(tmp_path / "shop", {".env": "COMPOSE_FILE=../other.yaml"})


def test_a_warning_names_the_one_of_two_files_that_is_used(tmp_path: Path) -> None:
    project = read(tmp_path, {f"docker-compose.{it}": web(f"[A={it}]") for it in ("yaml", "yml")})
    assert env_of(project) == {"A": "yml"}
    assert project.warnings == ("docker-compose.yml is used, and not docker-compose.yaml",)


def test_a_date_without_quotes_gets_a_time_and_a_warning(tmp_path: Path) -> None:
    project = read(tmp_path, {"compose.yaml": web("{A: 2024-01-31, B: '2024-01-31'}")})
    assert env_of(project) == {"A": "2024-01-31 00:00:00 +0000 UTC", "B": "2024-01-31"}
    assert "put 2024-01-31 in quotes" in project.warnings[0]


def test_a_variable_in_a_list_cannot_be_reset(tmp_path: Path) -> None:
    files = {"compose.yaml": web("[A=1]"), "compose.override.yaml": web("{A: !reset null}")}
    project = read(tmp_path, files)
    assert env_of(project) == {"A": "1"}
    assert "services.web.environment.A: its tag has no effect" in project.warnings[0]


def test_a_variable_can_expand_to_100_kb(tmp_path: Path) -> None:
    value = "x" * 100_000
    assert env_of(read(tmp_path, {"compose.yaml": web("[A=$B]")}, B=value)) == {"A": value}


@pytest.mark.parametrize(("value", "expected", "warnings"), [(1, "2", 1), (2, "2", 0), (3, "3", 0)])
def test_a_warning_names_the_value_that_a_chain_of_extends_loses(
    tmp_path: Path, value: int, expected: str, warnings: int
) -> None:
    text = web("{A: 1}") + (
        "  second: {extends: web, environment: {A: 2}}\n"
        f"  third: {{extends: second, environment: {{A: {value}}}}}\n"
    )
    project = read(tmp_path, {"compose.yaml": text})
    assert project.services[2].options["env"] == {"A": expected}
    assert len(project.warnings) == warnings
    assert all(each.startswith("services.third.environment.A keeps") for each in project.warnings)


def test_a_warning_says_that_a_link_does_not_name_the_project(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not read(tmp_path / "shop", {"compose.yaml": _WEB}).warnings
    link = tmp_path / "current"
    link.symlink_to("shop")
    monkeypatch.chdir(link)
    for path in (link, link / "compose.yaml", Path()):
        project = read_project(path, variables={"PWD": str(link)})
        assert project.name == "shop"
        assert "after the link current" in project.warnings[0]
    assert not read_project(link, name="shop", variables={}).warnings
