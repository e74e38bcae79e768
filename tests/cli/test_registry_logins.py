"""`prismctl image login`, `logout` and `logins`."""

import json
from base64 import b64encode
from pathlib import Path

import pytest

from tests.cli.conftest import Run, StartTerminal
from tests.cli.fake_prism import FakePrism


def test_password_from_standard_input_is_stored_and_never_shown(
    inline: Run, fake: FakePrism
) -> None:
    options = ("ghcr.io", "--username", "me", "--password-stdin")
    result = inline("image", "login", *options, stdin=b"two\nlines\n")
    assert (result.returncode, result.stdout, result.stderr) == (0, b"ghcr.io\n", b"")
    (request,) = fake.requests("Login")
    assert (request.username, request.password) == ("me", "two\nlines")
    for output in ("table", "json"):
        listed = inline("image", "logins", "-o", output).stdout
        assert b"ghcr.io" in listed
        assert b"me" in listed
        assert b"lines" not in listed
    assert inline("image", "logout", "https://ghcr.io/").stdout == b"ghcr.io\n"
    assert fake.registries.logins == {}


def test_terminal_asks_for_user_and_password(
    fake: FakePrism, start_terminal: StartTerminal
) -> None:
    session = start_terminal("image", "login")
    session.wait_for_output(b"Username for docker.io: ")
    session.press_keys(b"me\n")
    session.wait_for_output(b"Password: ")
    session.press_keys(b"hunter2\n")
    assert session.wait_for_exit() == 0
    assert b"hunter2" not in session.output
    (request,) = fake.requests("Login")
    assert (request.registry, request.username, request.password) == ("docker.io", "me", "hunter2")


def auth(text: str) -> dict[str, str]:
    return {"auth": b64encode(text.encode()).decode()}


def test_credentials_come_from_the_file_of_docker(
    inline: Run, fake: FakePrism, tmp_path: Path
) -> None:
    file = tmp_path / "config.json"
    auths = {"https://index.docker.io/v1/": auth("a:1:2"), "ghcr.io": auth("b:3"), "empty.io": {}}
    file.write_text(json.dumps({"auths": auths}))
    assert inline("image", "login", "-f", str(file)).stdout == b"docker.io\nghcr.io\n"
    assert inline("image", "login", "ghcr.io", "-f", str(file)).stdout == b"ghcr.io\n"
    found = [(each.registry, each.username, each.password) for each in fake.requests("Login")]
    assert found == [("docker.io", "a", "1:2"), ("ghcr.io", "b", "3"), ("ghcr.io", "b", "3")]


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ({"auths": {"ghcr.io": {}}, "credsStore": "desktop"}, "keeps them in another program"),
        ({"auths": {"quay.io": auth("a:b")}}, "no password for ghcr.io"),
        ({}, "no password for ghcr.io"),
        ([], "is not a config.json"),
        ({"auths": {"ghcr.io": 5}}, "is not a config.json"),
    ],
)
def test_file_without_the_password_is_explained(
    inline: Run, tmp_path: Path, content: object, problem: str
) -> None:
    file = tmp_path / "config.json"
    file.write_text(json.dumps(content))
    result = inline("image", "login", "ghcr.io", "--file", str(file))
    assert result.returncode == 2
    assert problem in " ".join(result.stderr.decode().split())


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (("ghcr.io",), b"'--password-stdin'"),
        (("ghcr.io", "--password-stdin"), b"--username"),
        (("ghcr.io", "-u", "me", "--file", "x"), b"--file"),
        (("ghcr.io/team",), b"REGISTRY: 'ghcr.io/team' is not the address"),
    ],
)
def test_wrong_options_of_login(inline: Run, options: tuple[str, ...], problem: bytes) -> None:
    result = inline("image", "login", *options)
    assert result.returncode != 0
    assert problem in result.stderr
