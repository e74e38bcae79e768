"""The client's part of a login with an identity provider."""

import socket
from socketserver import TCPServer
from unittest.mock import MagicMock, Mock

import pytest
from prism.access.v1 import access_pb2
from prism.access.v1 import login_pb2 as pb

from prism_cli.access.provider import log_in_with_browser
from prism_cli.terminal.errors import CliError
from prism_client.credentials import Renewal, find_renewal, find_token, store_token
from tests.cli.runners import Run
from tests.rigs.fakes.prism import BROKEN, FakePrism


@pytest.mark.parametrize(
    ("host", "family", "address"),
    [
        ("localhost", socket.AF_INET, "127.0.0.1"),
        ("127.0.0.2", socket.AF_INET, "127.0.0.2"),
        ("[::1]", socket.AF_INET6, "::1"),
        ("192.0.2.1", socket.AF_INET, "127.0.0.1"),
    ],
)
def test_the_callback_listens_on_the_loopback_address_of_its_uri(
    monkeypatch: pytest.MonkeyPatch, host: str, family: int, address: str
) -> None:
    def listen(server: TCPServer, bound: tuple[str, int], _: object) -> None:
        assert server.address_family == family
        assert bound == (address, 18000)
        raise OSError

    monkeypatch.setattr(TCPServer, "__init__", listen)
    with pytest.raises(CliError) as raised:
        log_in_with_browser(Mock(), pb.LoginProvider(loopback_uri=f"http://{host}:18000/"), "")
    assert f"{host}:18000" in raised.value.message


def test_a_logout_removes_the_token_for_all_addresses_of_its_login(
    inline: Run, fake: FakePrism
) -> None:
    store_token([fake.address, "node2:8008"], "prism_a", Renewal(2**40, "refresh", ""))
    store_token(["other:8008"], "prism_b")
    inline("logout")
    assert find_token([fake.address, "node2:8008"]) == ""
    assert find_renewal(["node2:8008"]) is None
    assert find_token(["other:8008"]) == "prism_b"


def test_a_logout_revokes_the_token_whichever_project_and_region_are_chosen(
    inline: Run, fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = MagicMock()
    monkeypatch.setattr("prism_cli.access.login.Client", client)
    store_token([fake.address], "prism_a")
    inline("logout", "--project", "other", "--region", "west")
    (config,) = client.call_args.args
    assert config.metadata == (("authorization", "Bearer prism_a"),)


@pytest.mark.parametrize(
    ("arguments", "sent"),
    [("ci", "tk-1"), ("ci --project evals", "tk-2"), ("tk-2", "tk-2"), ("ci --project x", "ci")],
)
def test_a_repeated_revocation_cannot_hit_a_token_of_another_project(
    inline: Run, fake: FakePrism, arguments: str, sent: str
) -> None:
    fake.answers["ListTokens"] = access_pb2.ListTokensResponse(
        tokens=[
            {"id": "tk-1", "name": "ci"},
            {"id": "tk-2", "name": "ci", "project": "evals"},
            {"id": "tk-3", "name": "tk-2"},
        ]
    )
    fake.failures["RevokeToken"].append(BROKEN)
    inline("token", "revoke", *arguments.split())
    assert [request.token for name, request in fake.calls if name == "RevokeToken"] == [sent] * 2
