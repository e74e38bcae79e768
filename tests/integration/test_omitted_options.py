"""Leaving something out never widens access, in any interface."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest

from prism_client import Prism, PrismError
from prism_daemon_base.caller import Role
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.gateway import GatewayClient, run_gateway
from tests.rigs.programs import prismctl
from tests.rigs.tokens import bearer, create

HOSTS = ["api.example.org"]
HEADER = "X-Key: {}"


@dataclass
class Interfaces:
    """The ways to call one cluster."""

    node: ControlNode
    gateway: GatewayClient

    def post(self, path: str, body: dict[str, Any]) -> None:
        answer = self.gateway.request("POST", path, body, {"Content-Type": "application/json"})
        assert answer.status == 200, answer.body

    def prismctl(self, *arguments: str, text: str, **options: Any) -> None:
        flags = (
            f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}")
            for name, value in options.items()
        )
        prismctl(self.node.api, *arguments, *flags, text=text)


@pytest.fixture(scope="module")
def interfaces(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Interfaces]:
    with (
        Cluster(tmp_path_factory.mktemp("cluster")) as made,
        run_gateway(made.control.api) as gateway,
    ):
        made.control.call("CreateProject", name="other")
        yield Interfaces(made.control, gateway)


def _replace_with_sdk(by: Interfaces, name: str, value: str, **options: Any) -> None:
    with Prism(by.node.api) as prism:
        prism.secrets.create(name, value, replace=True, **options)


REPLACE: dict[str, Callable[..., object]] = {
    "grpc": lambda by, name, value, **options: by.node.call(
        "CreateSecret", name=name, value=value, replace=True, **options
    ),
    "sdk": _replace_with_sdk,
    "cli": lambda by, name, value, **options: by.prismctl(
        "secret", "create", name, text=value, replace=True, **options
    ),
    "rest": lambda by, name, value, **options: by.post(
        "/v1/secrets", {"name": name, "value": value, "replace": True, **options}
    ),
}
LOG_IN: dict[str, Callable[..., object]] = {
    "grpc": lambda by, registry, **options: by.node.call(
        "Login", registry=registry, username="me", password="x", **options
    ),
    "cli": lambda by, registry, **options: by.prismctl(
        "image", "login", registry, text="x", username="me", password_stdin=True, **options
    ),
    "rest": lambda by, registry, **options: by.post(
        "/v1/registries", {"registry": registry, "username": "me", "password": "x", **options}
    ),
}


@pytest.mark.parametrize("name", REPLACE)
def test_a_replaced_secret_keeps_its_restrictions(interfaces: Interfaces, name: str) -> None:
    def replace(value: str, **options: Any) -> tuple[list[str], str]:
        REPLACE[name](interfaces, name, value, **options)
        (found,) = (it for it in interfaces.node.call("ListSecrets").secrets if it.name == name)
        return list(found.hosts), found.header

    interfaces.node.call("CreateSecret", name=name, value="first-value", hosts=HOSTS, header=HEADER)
    assert replace("second-value\n") == (HOSTS, HEADER)
    # Only the stored value is accepted without `replace`.
    interfaces.node.call("CreateSecret", name=name, value="second-value")
    assert replace("third-value", header="") == (HOSTS, "")
    assert replace("third-value", header=HEADER) == (HOSTS, HEADER)
    assert replace("fourth-value", readable=True) == ([], "")


@pytest.mark.parametrize("name", LOG_IN)
def test_a_login_serves_other_projects_only_on_request(interfaces: Interfaces, name: str) -> None:
    registry = f"{name}.example.org"

    def owners(project: str) -> list[str]:
        logins = interfaces.node.call("ListLogins", (("prism-project", project),)).logins
        return [each.project for each in logins if each.registry == registry]

    LOG_IN[name](interfaces, registry)
    assert owners("default") == ["default"]
    assert owners("other") == []
    LOG_IN[name](interfaces, registry, all_projects=True)
    assert owners("default") == ["default", ""]
    assert owners("other") == [""]


@needs.sandboxes
async def test_a_viewer_reads_no_secret_in_logs_or_steps(tmp_path: Path) -> None:
    value = "only-for-users"
    async with Cluster(tmp_path, agents=["one"]) as made:
        node = made.control
        await made.prism.secrets.create("KEY", value)
        for name, secrets in (("with", ["KEY"]), ("without", [])):
            sandbox = await made.prism.create(name=name, secrets=secrets, history="1h")
            await sandbox.exec("echo printed $KEY")
        operator = create(node, "operator", Role.OPERATOR)
        user = create(node, "user", Role.USER, operator)
        viewer = create(node, "viewer", Role.VIEWER, operator)

        def by_grpc(token: str, sandbox: str) -> str:
            try:
                return str(list(node.call("StreamLogs", bearer(token), sandbox=sandbox)))
            except grpc.RpcError as error:
                return str(error)

        def by_cli(token: str, sandbox: str) -> str:
            done = prismctl(node.api, "logs", sandbox, status=None, PRISM_TOKEN=token)
            return done.stdout + done.stderr

        for read in (by_grpc, by_cli):
            assert value in read(user, "with")
            assert "its logs need the role user" in read(viewer, "with")
            assert "printed" in read(viewer, "without")
        with run_gateway(node.api, token=user) as gateway:
            for token, status in ((user, 200), (viewer, 403)):
                headers = {"Authorization": f"Bearer {token}"}
                answer = gateway.request("GET", "/v1/sandboxes/with/logs", headers=headers)
                assert answer.status == status

        def outputs(token: str, sandbox: str) -> list[bytes]:
            steps = node.call("ListSteps", bearer(token), sandbox=sandbox).steps
            return [step.output for step in steps if step.output]

        assert outputs(user, "with") == [b"printed ***\n"]
        # No mask finds an encoded value, or one that was replaced before the agent's last start.
        assert outputs(viewer, "with") == [b"***"]
        assert outputs(viewer, "without") == [b"printed\n"]
        with pytest.raises(PrismError, match="a search needs the role user"):
            node.call("ListSteps", bearer(viewer), sandbox="with", search="printed")
