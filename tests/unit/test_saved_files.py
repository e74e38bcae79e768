"""Each kind of text file, as Windows and editors save it: the right value, or the cause."""

import base64
import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import click
import pytest
import typer

from prism_agent.data.images.credentials import check_credentials
from prism_agent.data.images.registries import read_registries
from prism_cli.image.docker_config import read_logins
from prism_cli.image.warm import _read_references
from prism_cli.sandbox.create.spec_file import read_specs
from prism_cli.secret import _read
from prism_client import ClientError, DockerfileError
from prism_client.aio.building.build import _find_dockerfile, read_dockerfile
from prism_client.aio.building.context import Context
from prism_client.config import load_config
from prism_contract.errors import PrismError
from prism_contract.rpc.trust import Authorities, read_pem
from prism_contract.text_files import TextFileError, read_text
from prism_control.api.login.config import LoginConfigFile
from prism_control.encoding.secret_keys import read_keys
from prism_control.node.settings import _read_operator_token
from prism_gateway import main as gateway
from prism_gateway.sandbox_fusion.languages import read_languages
from tests.rigs import certificates

KEY = bytes(range(32))
AUTHS = json.dumps({"auths": {"r.example": {"username": "u", "password": "pä"}}}, indent=1)
ERRORS = (PrismError, click.BadParameter, typer.BadParameter)


class Kind(NamedTuple):
    name: str
    text: str
    read: Callable[[Path], object]
    value: object


def daemon_flag(path: Path) -> object:
    return gateway.command.make_context("gateway", [f"--config={path}"]).params["log_level"]


KINDS = [
    Kind("context.toml", '# für\nproject = "team"\n', lambda _: load_config("a:1").project, "team"),
    Kind("daemon.toml", '# für\nlog-level = "debug"\n', daemon_flag, "debug"),
    Kind(
        "login.toml",
        'issuer = "https://a.example"\nclient-id = "ü"\n',
        lambda path: LoginConfigFile(path).current().client_id,
        "ü",
    ),
    Kind("registries.toml", 'allow = ["a.io"]\n', lambda it: read_registries(it).allow, ("a.io",)),
    Kind(
        "languages.toml",
        '[python]\nsetup = """\na\nb"""\n',
        lambda path: read_languages(str(path))["python"].setup,
        "a\nb",
    ),
    Kind("token", "t" * 32 + "\n", lambda path: _read_operator_token(str(path)), "t" * 32),
    Kind("keys", base64.b64encode(KEY).decode() + "\n", read_keys, (KEY,)),
    Kind("secret", "wörd", _read, "wörd"),
    Kind("config.json", AUTHS, lambda path: read_logins(path, "")[0].password, "pä"),
    Kind("auth.json", AUTHS, lambda path: check_credentials(path).name, "auth.json"),
    Kind("images", "# für\na:1\nb:2\n", _read_references, ["a:1", "b:2"]),
    Kind("a.yaml", "env:\n  A: ü\n", lambda it: read_specs(str(it)), [{"env": {"A": "ü"}}]),
    Kind("a.json", '{"env":\n{"A": "ü"}}\n', lambda it: read_specs(str(it)), [{"env": {"A": "ü"}}]),
    Kind(
        "Dockerfile",
        "FROM a\nRUN <<END\ntouch \\\n ü\nEND\n",
        lambda path: read_dockerfile(path)[1].heredocs[0].content,
        "touch \\\n ü\n",
    ),
    Kind(
        ".dockerignore",
        "a\nü\n",
        lambda path: [*map(Context(path.parent, path.with_name("Dockerfile")).is_ignored, "aüb")],
        [True, True, False],
    ),
]
each_kind = pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)


@pytest.fixture
def save(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str, bytes], Path]:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("PRISM_PROJECT", raising=False)
    (tmp_path / "prism").mkdir()

    def save(name: str, data: bytes) -> Path:
        path = tmp_path / "prism" / name
        path.write_bytes(data)
        path.chmod(0o600)
        return path

    return save


@each_kind
def test_byte_order_mark_and_line_ends_change_no_value(
    kind: Kind, save: Callable[[str, bytes], Path]
) -> None:
    for text in (kind.text, kind.text.replace("\n", "\r\n"), kind.text.rstrip()):
        for encoding in ("utf-8", "utf-8-sig"):
            assert kind.read(save(kind.name, text.encode(encoding))) == kind.value, (text, encoding)


@each_kind
def test_another_encoding_is_refused_with_the_file_and_the_line(
    kind: Kind, save: Callable[[str, bytes], Path]
) -> None:
    for encoding in ("utf-16", "utf-16-le", "utf-16-be", "utf-32"):
        with pytest.raises(ERRORS, match=f"{kind.name}: line 1: .*UTF-16"):
            kind.read(save(kind.name, kind.text.encode(encoding)))
    if kind.name != ".dockerignore":  # file names can have any encoding
        with pytest.raises(ERRORS, match=rf"{kind.name}: line 3: is not UTF-8 text \(byte 0xE9\)"):
            kind.read(save(kind.name, "\n\ncafé\n".encode("cp1252")))


def test_file_that_is_too_large_is_not_cut(save: Callable[[str, bytes], Path]) -> None:
    path = save("long", b"12345")
    assert read_text(path, bytes_max=5) == "12345"
    with pytest.raises(TextFileError, match="long: larger than 4 bytes"):
        read_text(path, bytes_max=4)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ('projekt = "a"', "line 2: unknown key 'projekt'"),
        ('tls_ca = "a"', "line 2: unknown key 'tls_ca'"),
        ('[default]\nproject = "a"', "line 2: unknown key 'default'"),
        ("project = a", "not valid TOML: .*line 2"),
        ("project = “a”", "not valid TOML: .*line 2"),
        ("project = 5", "line 2: project must be text"),
        ('project = "My Team"', "line 2: project: 'My Team' is not a valid name"),
    ],
)
def test_broken_context_file_is_refused_even_if_the_address_is_given(
    line: str, problem: str, save: Callable[[str, bytes], Path]
) -> None:
    save("context.toml", f"# first\n{line}\n".encode())
    with pytest.raises(ClientError, match=f"context.toml: {problem}"):
        load_config("a:1")


def test_daemon_refuses_a_key_in_both_spellings(save: Callable[[str, bytes], Path]) -> None:
    with pytest.raises(click.BadParameter, match="line 2: log_level: is given twice"):
        daemon_flag(save("daemon.toml", b'log-level = "debug"\nlog_level = "info"'))


def test_certificates_lose_their_byte_order_mark(tmp_path: Path) -> None:
    certificates.make(tmp_path, "control")
    path = Path(certificates.files(tmp_path, "control").authorities)
    text = path.read_text()
    path.write_bytes(text.encode("utf-8-sig"))
    assert read_pem(str(path)) == text.encode()
    path.write_bytes(text.replace("\n", "\r\n").encode("utf-8-sig"))
    assert Authorities.read(str(path)).context.get_ca_certs()
    path.write_bytes(text.encode("utf-16"))
    with pytest.raises(ClientError, match=r"tls-ca: .* line 1: is UTF-16"):
        replace(load_config("a:1"), tls_ca=str(path)).load_authorities()


def test_only_the_comments_of_a_dockerfile_can_have_another_encoding(
    save: Callable[[str, bytes], Path],
) -> None:
    def read(text: str) -> list[str]:
        return [it.text for it in read_dockerfile(save("Dockerfile", text.encode("cp1252")))]

    assert read("# für\nRUN a \\\n # für\n b\n") == ["a  b"]
    for text in ("RUN a \\\n\n é", "FROM a\nCOPY <<E /a\né\nE", "\nONBUILD RUN <<E\né\nE"):
        with pytest.raises(DockerfileError, match="Dockerfile: line 3: is not UTF-8"):
            read(text)


def test_dockerfile_in_lower_case_is_used_only_in_place_of_a_missing_one(tmp_path: Path) -> None:
    upper = tmp_path / "Dockerfile"
    lower = tmp_path / "dockerfile"
    lower.symlink_to(__file__)
    assert _find_dockerfile(upper) == upper
    lower.unlink()
    lower.touch()
    assert _find_dockerfile(upper) == lower
    assert _find_dockerfile(tmp_path / "other").name == "other"
    upper.touch()
    assert _find_dockerfile(upper) == upper
