"""What the agent and the sandboxes of a machine get of the secrets of its daemons."""

from pathlib import Path

import click
import pytest

from prism_agent.main import command as agent
from prism_contract.errors import InvalidArgumentError
from prism_control.main import command as control
from prism_daemon_base import settings
from prism_daemon_base.exposure import agent_environment, check_private
from prism_gateway.main import command as gateway

PRIVATE = {
    control: "data-dir operator-token-file tls-key tls-ca-key login-config secrets-key audit-log",
    agent: "data-dir join-token-file tls-key registry-auth network-volumes audit-log",
    gateway: "secret-file log-file",
}
#: Nothing can be created below a file, so a daemon that accepts this path cannot change /usr.
SHARED = "/usr/bin/env/secret"


@pytest.mark.parametrize(
    ("command", "flag"), [(each, flag) for each, flags in PRIVATE.items() for flag in flags.split()]
)
def test_no_daemon_keeps_a_secret_where_sandboxes_can_read_it(
    command: click.Command, flag: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert settings.run(command, [f"--{flag}={SHARED}", "--tls-ca=/no/such/file"]) == 2
    assert f"--{flag}: sandboxes with the image `host` could read" in capsys.readouterr().err


def test_the_real_place_of_a_secret_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "link").symlink_to("/usr/local")
    monkeypatch.chdir("/usr")
    for path in ("./prism-data", f"{tmp_path}/link/data", "/lib/prism"):
        with pytest.raises(InvalidArgumentError):
            check_private(path, "--data-dir")
    for path in ("../var/lib/prism", "/usr2/prism"):
        check_private(path, "--data-dir")


def test_a_configuration_file_is_private_if_it_admits_machines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_daemon_base.exposure.SYSTEM_DIRECTORIES", (str(tmp_path),))
    (file := tmp_path / "prism.toml").write_text('name = "one"')
    control.make_context("prismd", [f"--config={file}"])
    for key in ("join-token", "join_secret"):
        file.write_text(f'{key} = "text"')
        with pytest.raises(InvalidArgumentError, match="--config: sandboxes"):
            control.make_context("prismd", [f"--config={file}"])


def test_an_agent_inherits_no_credentials_of_node_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    needed = {"PATH", "https_proxy", "NO_PROXY", "SSL_CERT_FILE"}
    names = needed | {"AWS_SECRET_ACCESS_KEY", "AZURE_CLIENT_SECRET", "PATH_TOKEN", "PRISM_TOKEN"}
    for name in names:
        monkeypatch.setenv(name, "value")
    assert names & set(agent_environment(has_object_store=False)) == needed
    with_store = agent_environment(has_object_store=True)
    assert names & set(with_store) == needed | {"AWS_SECRET_ACCESS_KEY"}
