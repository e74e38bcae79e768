"""The token that a control node leaves for its machine goes only to its own cluster."""

from pathlib import Path

import pytest

from prism_client.config import load_config, store_default_api
from prism_client.errors import ClientError
from prism_contract.operator_file import OperatorLogin, links_directory

PLAIN = "prism_secret"
SECURED = f"prism_secret_{'a' * 32}"


@pytest.mark.parametrize(
    ("token", "api", "tls_ca", "gets_it"),
    [
        (PLAIN, "127.0.0.1:8008", "", ["127.0.0.1:8008"]),
        (PLAIN, "localhost:8008", "", ["127.0.0.1:8008"]),
        (PLAIN, "untrusted:8008,127.0.0.1:8008", "", ["127.0.0.1:8008"]),
        (PLAIN, "untrusted:8008", "", []),
        (PLAIN, "127.0.0.1:9000", "", []),
        # The server has to show the authority that the token names.
        (SECURED, "other-name:8008", "", ["other-name:8008"]),
        (SECURED, "untrusted:8008", "of-the-untrusted.pem", []),
        (SECURED, "untrusted:8008,node2:8008", "both.pem", ["node2:8008"]),
    ],
)
def test_which_addresses_get_the_token(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    token: str,
    api: str,
    tls_ca: str,
    gets_it: list[str],
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("PRISM_TLS_CA", tls_ca)
    monkeypatch.delenv("PRISM_TOKEN", raising=False)
    links_directory().mkdir(parents=True)
    login = OperatorLogin(token, ["127.0.0.1:8008"], ["node2:8008"])
    (links_directory() / "node").write_bytes(login.encode())
    config = load_config(api)
    assert (list(config.addresses) if config.token else []) == gets_it


def test_storing_the_address_never_damages_the_context_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("PRISM_TLS_CA", raising=False)
    file = tmp_path / "prism" / "context.toml"
    file.parent.mkdir()
    file.write_text('tls-ca = "/\U0001f511.pem"\n', encoding="utf-8")
    store_default_api(("node:8008",))
    assert load_config().tls_ca == "/\U0001f511.pem"
    table = '[old]\napi = "old:8008"\n'
    file.write_text(table)
    with pytest.raises(ClientError, match="unknown key 'old'"):
        store_default_api(("node:8008",))
    assert file.read_text() == table
