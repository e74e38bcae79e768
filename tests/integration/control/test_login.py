"""Tokens as users meet them: `prismctl token`, `login`, and the SDK."""

from __future__ import annotations

import json
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from prism_client import Prism
from prism_contract.errors import PermissionDeniedError, UnauthenticatedError
from prism_daemon_base import tokens
from prism_daemon_base.caller import Role
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.fakes.identity_provider import (
    IdentityProvider,
    identity_provider,
    write_login_config,
)
from tests.rigs.programs import run_prismctl
from tests.rigs.tokens import bearer, create
from tests.rigs.waiting import wait_for

Ctl = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlNode]:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with Cluster(tmp_path, 1) as made:
        yield made.nodes[0]


def test_first_token_closes_the_cluster_and_login_opens_it(
    node: ControlNode, tmp_path: Path
) -> None:
    ctl = partial(run_prismctl, PRISM_API=node.api)
    assert "needs no tokens yet" in ctl("login", text="x", status=1).stderr
    made = ctl("token", "create", "me", "--role", "operator")
    assert "from now on, every call to this cluster needs one" in made.stderr
    secret = made.stdout.strip()
    assert tokens.is_token(secret)
    refused = ctl("sandbox", "ls", status=1)
    assert "run `prismctl login`, or set PRISM_TOKEN" in refused.stderr
    assert "Logged in as me, operator." in ctl("login", text=made.stdout).stderr
    stored = tmp_path / "config/prism/credentials.json"
    assert stat.S_IMODE(stored.stat().st_mode) == 0o600
    assert ctl("token", "ls", "-o", "name").stdout == "me\n"
    # A stored token is only sent to its own cluster.
    ctl("sandbox", "ls", "--api", f"localhost:{node.api.partition(':')[2]}", status=1)
    _check_sdk(node, ctl)
    # Who has lost the last token gets a new one through the socket.
    ctl("token", "revoke", "me")
    ctl("token", "ls", status=1)
    by_socket = ("--api", f"unix:{node.data}/api.sock", "-o", "name")
    again = ctl("token", "create", "again", "--role", "operator", *by_socket).stdout.strip()
    ctl("sandbox", "ls", PRISM_TOKEN=again)
    ctl("login", text=again)
    ctl("logout")
    assert not stored.exists()
    ctl("sandbox", "ls", PRISM_TOKEN=again)  # programs may use it
    assert secret not in node.log


def _check_sdk(node: ControlNode, ctl: Ctl) -> None:
    viewer = ctl("token", "create", "eyes", "--role", "viewer", "-o", "name").stdout.strip()
    with Prism(node.api) as prism:
        assert prism.sandboxes() == []
    with Prism(node.api, token=viewer) as prism:
        assert viewer not in repr(prism)
        assert prism.sandboxes() == []
        with pytest.raises(PermissionDeniedError, match="needs the role user"):
            prism.create()
    with Prism(node.api, token="") as prism, pytest.raises(UnauthenticatedError):
        prism.sandboxes()


def test_people_log_in_with_the_identity_provider(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    audit = tmp_path / "audit"
    with identity_provider() as provider, Cluster(tmp_path, 1, start=False) as made:
        (node,) = made.nodes
        config = write_login_config(provider, tmp_path)
        node.start(f"--login-config={config}", f"--audit-log={audit}").wait_ready()
        operator = create(node, "operator", Role.OPERATOR)
        node.call("CreateProject", bearer(operator), name="ml")
        assert node.reason("DeleteProject", bearer(operator), name="ml") == "WRONG_STATE"
        browser = f"{sys.executable} -c 'from urllib import request; import sys; "
        browser += "request.urlopen(sys.argv[1])' %s"
        ctl = partial(run_prismctl, PRISM_API=node.api, BROWSER=browser)
        done = ctl("login", "--with", "browser")
        assert "Logged in as alice@example.org, user of project ml." in done.stderr
        assert ctl("whoami", "-o", "name").stdout == "alice@example.org\n"
        ctl("sandbox", "create", "mine", "--no-wait")
        wait_for("the line follows the answer", lambda: "/CreateSandbox" in audit.read_text())
        lines = [json.loads(line) for line in audit.read_text().splitlines()]
        assert [line["caller"] for line in lines if line["method"].endswith("/CreateSandbox")] == [
            "alice@example.org"
        ]
        _check_renewal(ctl, provider, tmp_path / "config/prism/credentials.json")
        provider.approved = True
        provider.claims["groups"] = ["platform"]
        assert "operator." in ctl("login", "--with", "code").stderr
        provider.claims["groups"] = []
        assert "has no role in this cluster" in ctl("login", "--with", "code", status=1).stderr
        logins = ctl("token", "ls", "-o", "name").stdout.split()
        mine = [name for name in logins if name.startswith("alice@example.org#")]
        assert len(mine) > 1
        # `prismctl logout` revokes the token of this login, and no other.
        token = json.loads((tmp_path / "config/prism/credentials.json").read_text())[node.api]
        ctl("sandbox", "ls", PRISM_TOKEN=token)
        assert ctl("logout").stderr == ""
        assert "revoked" in ctl("sandbox", "ls", status=1, PRISM_TOKEN=token).stderr
        left = ctl("token", "ls", "-o", "name", PRISM_TOKEN=operator).stdout.split()
        assert len(left) == len(logins) - 1
        name = next(each for each in left if each in mine)
        ctl("token", "revoke", name, PRISM_TOKEN=operator)


def _check_renewal(ctl: Ctl, provider: IdentityProvider, path: Path) -> None:
    """Check that a token is replaced before it expires, if the provider agrees."""
    before = json.loads(path.read_text())
    (key,) = (each for each in before if each.startswith("renewal "))
    old = {**before, key: json.dumps({**json.loads(before[key]), "expire_s": 1})}
    path.write_text(json.dumps(old))
    ctl("sandbox", "ls")
    renewed = json.loads(path.read_text())
    address = key.removeprefix("renewal ")
    assert renewed[address] != before[address]
    provider.claims["groups"] = []
    path.write_text(json.dumps({**renewed, key: old[key]}))
    # The token itself is still valid.
    ctl("sandbox", "ls")
    assert json.loads(path.read_text())[address] == renewed[address]
