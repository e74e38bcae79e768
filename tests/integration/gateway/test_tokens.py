"""A gateway of a cluster that needs tokens and uses TLS."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

import pytest
from prism.access.v1 import access_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_daemon_base.tokens import create_token
from prism_gateway.rest.routes import read_routes
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import OWN_TLS, ControlNode
from tests.rigs.fakes.identity_provider import (
    IdentityProvider,
    identity_provider,
    write_login_config,
)
from tests.rigs.gateway import Answer, GatewayClient, run_gateway
from tests.rigs.tokens import bearer, create

#: After these times, the gateway would take the way over a control node to a port, and would begin
#: a stream with the status 200 before it knows the error.
_PATIENT = """
from prism_gateway.ports import direct
from prism_gateway.rest import calls
direct._CONNECT_TIMEOUT_S = calls._BEGIN_S = 60
"""


@dataclass
class Secured:
    gateway: GatewayClient
    provider: IdentityProvider
    operator: str
    viewer: str
    user: str
    sandbox: str
    api: str
    node: ControlNode
    cluster: Cluster


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """A gateway whose token makes its own calls those of an operator."""
    directory = tmp_path_factory.mktemp("cluster")
    with identity_provider() as provider:
        login = f"--login-config={write_login_config(provider, directory)}"
        with Cluster(directory, 1, login, OWN_TLS) as cluster:
            (node,) = cluster.nodes
            operator = create(node, "operator", access_pb2.ROLE_OPERATOR)
            viewer = create(node, "viewer", access_pb2.ROLE_VIEWER, by=operator)
            user = create(node, "user", access_pb2.ROLE_USER, by=operator)
            sandbox = node.sandboxes.CreateSandbox(pb.CreateSandboxRequest(), metadata=bearer(user))
            with run_gateway(node.api, token=operator, prelude=_PATIENT) as client:
                yield Secured(
                    gateway=client,
                    provider=provider,
                    operator=operator,
                    viewer=viewer,
                    user=user,
                    sandbox=sandbox.id,
                    api=node.api,
                    node=node,
                    cluster=cluster,
                )


def test_only_tokens_are_valid_keys(secured: Secured) -> None:
    def status(key: str) -> int:
        return secured.gateway.request("GET", "/e2b/sandboxes", None, {"X-API-Key": key}).status

    assert status(secured.user) == 200
    assert [status(key) for key in ("e2b_00", secured.user[:-1], secured.user + "a")] == [401] * 3


def test_viewer_gets_no_access_to_programs_and_files(secured: Secured) -> None:
    path = f"/e2b/sandboxes/{secured.sandbox}"

    def get(key: str) -> dict[str, object]:
        answer = secured.gateway.request("GET", path, None, {"X-API-Key": key})
        assert answer.status == 200
        return dict(answer.json)

    assert get(secured.user)["envdAccessToken"]
    assert "envdAccessToken" not in get(secured.viewer)
    key = {"X-API-Key": secured.viewer}
    assert secured.gateway.request("POST", f"{path}/connect", {}, key).status == 403


def test_tools_for_models_need_a_token(secured: Secured) -> None:
    call = {
        "jsonrpc": "2.0",
        "id": 1,
        "method": "tools/call",
        "params": {"name": "list_sandboxes", "arguments": {}},
    }
    headers = {
        "Accept": "application/json, text/event-stream",
        "Content-Type": "application/json",
    }
    refused = secured.gateway.request("POST", "/mcp", call, headers)
    assert b"not a token" in refused.body
    headers["Authorization"] = f"Bearer {secured.user}"
    assert b"PENDING" in secured.gateway.request("POST", "/mcp", call, headers).body


def test_anonymous_clients_cannot_keep_the_gateway_busy(secured: Secured) -> None:
    large = b'{"requests":[' + b"{}," * 1_000_000 + b"{}]}"
    wrong_token = {"Authorization": f"Bearer {create_token()}"}
    path = "/v1/sandboxes:batchCreate"
    assert secured.gateway.request("POST", path, large, wrong_token).status == 401


def test_session_is_a_cookie_that_only_pages_of_the_gateway_can_use(secured: Secured) -> None:
    gateway = secured.gateway
    refused = gateway.request("GET", "/v1/sandboxes")
    assert refused.status == 401
    assert refused.headers["www-authenticate"] == "Bearer"
    signed_out = {"signedIn": False, "tokensRequired": True, "provider": "Example"}
    assert gateway.request("GET", "/session").json == signed_out
    assert gateway.request("POST", "/session", {"token": create_token()}).status == 401
    evil = {"Origin": "http://evil.example"}
    assert gateway.request("POST", "/session", {"token": secured.viewer}, evil).status == 403
    page = {"Origin": f"https://{gateway.address}"}
    signed_in = gateway.request("POST", "/session", {"token": secured.viewer}, page)
    cookie, _, attributes = signed_in.headers["set-cookie"].partition("; ")
    assert set(attributes.split("; ")) == {"Path=/", "HttpOnly", "SameSite=Strict", "Secure"}
    state = gateway.request("GET", "/session", None, {"Cookie": cookie}).json
    assert state["signedIn"] is True
    assert state["caller"]["name"] == "viewer"

    def status(method: str, **headers: str) -> int:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        path = f"/v1/sandboxes/{secured.sandbox}"
        return gateway.request(method, path, None, {"Cookie": cookie, **named}).status

    assert status("GET") == 200
    assert status("DELETE") == 403  # the cluster decides what a viewer may do
    for method in ("GET", "DELETE"):
        assert status(method, **evil) == 403
        assert status(method, Sec_Fetch_Site="same-site") == 403
    # Other pages do not know a token, so a request with one is not theirs.
    assert status("GET", Authorization=f"Bearer {secured.user}", **evil) == 200
    assert "Max-Age=0" in gateway.request("DELETE", "/session").headers["set-cookie"]


def test_people_sign_in_with_the_identity_provider(secured: Secured) -> None:
    gateway = secured.gateway
    provider = secured.provider
    provider.claims["groups"] = ["platform"]
    begun = gateway.request("GET", "/session/login?scheme=https")
    assert begun.status == 303
    cookie, _, attributes = begun.headers["set-cookie"].partition("; ")
    assert cookie.startswith("__Host-prism-login=")
    assert {"Secure", "HttpOnly", "SameSite=Lax"} <= set(attributes.split("; "))
    target = provider.login(begun.headers["location"])
    page = f"https://{gateway.address}"
    assert target.startswith(f"{page}/session/callback?")
    path = target.removeprefix(page)
    # Another browser cannot end the login, so nobody can be led into the session of another person.
    for headers in ({}, {"Cookie": "__Host-prism-login=x.y"}):
        refused = gateway.request("GET", path, None, headers)
        assert refused.status == 400
        assert "set-cookie" not in refused.headers
    done = gateway.request("GET", path, None, {"Cookie": cookie})
    assert done.status == 303, done.body
    assert done.headers["location"] == "/", done.body
    session = done.cookies[0].partition("; ")[0]
    state = gateway.request("GET", "/session", None, {"Cookie": session}).json
    assert state["caller"]["name"] == "alice@example.org"
    assert state["caller"]["role"] == "ROLE_OPERATOR"
    # The page with the error contains text of the provider, or of whoever has made the link.
    mark = "/session/callback?error=<b>no</b>&state=" + cookie.partition("=")[2].partition(".")[0]
    failed = gateway.request("GET", mark, None, {"Cookie": cookie})
    assert failed.status == 403
    assert b"&lt;b&gt;no&lt;/b&gt;" in failed.body
    assert "default-src 'none'" in failed.headers["content-security-policy"]
    # Whoever has copied the cookie cannot use it after the person has signed out.
    assert gateway.request("DELETE", "/session", None, {"Cookie": session}).status == 200
    assert not gateway.request("GET", "/session", None, {"Cookie": session}).json["signedIn"]


def test_sign_in_begins_again_if_its_code_is_lost(secured: Secured) -> None:
    gateway = secured.gateway
    provider = secured.provider
    provider.claims["groups"] = ["platform"]
    page = f"https://{gateway.address}"

    def finish(begun: Answer, *, is_code_lost: bool) -> Answer:
        """Log in at the provider, and return to the gateway."""
        assert begun.status == 303
        assert begun.headers["location"].startswith(provider.issuer)
        path = provider.login(begun.headers["location"]).removeprefix(page)
        if is_code_lost:
            # A leader has used it, and failed before it could create the token.
            provider.codes.clear()
        cookie = begun.cookies[0].partition("; ")[0]
        return gateway.request("GET", path, None, {"Cookie": cookie})

    again = finish(gateway.request("GET", "/session/login?scheme=https"), is_code_lost=True)
    refused = finish(again, is_code_lost=True)
    assert refused.status == 401, "it never ends"
    assert b"the code is invalid" in refused.body, "it never ends"
    assert finish(again, is_code_lost=False).headers["location"] == "/"


def test_sign_in_returns_to_its_page_in_its_project(secured: Secured) -> None:
    gateway = secured.gateway
    secured.provider.claims["groups"] = ["ml"]
    operator = {"Authorization": f"Bearer {secured.operator}"}
    gateway.request("POST", "/v1/projects", {"name": "ml"}, operator)

    def sign_in(**options: str) -> Answer:
        begun = gateway.request("GET", f"/session/login?{urlencode(options)}")
        target = secured.provider.login(begun.headers["location"])
        cookie = {"Cookie": begun.cookies[0].partition("; ")[0]}
        return gateway.request("GET", target.partition(gateway.address)[2], None, cookie)

    page = "/histories?filter=a.b+%3C+1&project=ml"
    assert sign_in(page=page, project="ml").headers["location"] == f"/#{page}"
    assert sign_in(page="//a;\r\nb é").headers["location"] == "/#//a;%0D%0Ab%20%C3%A9"
    assert b"no role in the project web, only in: ml" in sign_in(project="web").body
    assert b"too long" in gateway.request("GET", f"/session/login?page={'a' * 4000}").body


def test_other_projects_get_no_access_through_any_path(secured: Secured) -> None:
    operator = {"Authorization": f"Bearer {secured.operator}"}
    gateway = secured.gateway
    assert gateway.request("POST", "/v1/projects", {"name": "other"}, operator).status == 200
    token = {"name": "mallory", "role": "ROLE_USER", "project": "other"}
    secret = gateway.request("POST", "/v1/tokens", token, operator).json["secret"]
    mallory = {"Authorization": f"Bearer {secret}"}
    into_default = {**mallory, "Prism-Project": "default"}
    assert gateway.request("GET", "/v1/sandboxes", None, into_default).status == 403
    routes = [each for each in read_routes() if "sandbox}" in each.template]
    assert len(routes) > 25
    for route in routes:
        answers = []
        for sandbox in (secured.sandbox, "sb-" + "0" * 20):
            path = re.sub(r"\{[\w.]*sandbox\}", sandbox, route.template)
            path = re.sub(r"\{[\w.]+\}", "1", path)
            body = None if route.http_method in ("GET", "DELETE") else b"{}"
            answer = gateway.request(route.http_method, path, body, mallory)
            answers.append((answer.status, answer.body.replace(sandbox.encode(), b"ID")))
        assert answers[0] == answers[1], route.template
        assert answers[0][0] in (400, 404), route.template


async def test_ports_lead_directly_to_the_node_with_tls(secured: Secured, tmp_path: Path) -> None:
    needs.sandboxes.check()

    def call(method: str, path: str, body: object) -> None:
        headers = {"Authorization": f"Bearer {secured.user}"}
        answer = secured.gateway.request(method, f"/v1/sandboxes{path}", body, headers)
        assert answer.status == 200, answer.body

    def get() -> bytes:
        headers = {"Host": "8000-web.localhost", "Prism-Token": secured.user}
        return secured.gateway.request("GET", "/file", headers=headers).body

    async with secured.cluster.run_agents(names=["one"]):
        data = bytes(range(250)) * 40_000  # more than all buffers on the way can hold
        call("POST", "", {"name": "web", "waitUntil": "WAIT_UNTIL_READY"})
        call("PUT", "/web/files?path=/workspace/file", data)
        call("POST", "/web/execs", {"argv": ["python3", "-m", "http.server"], "detach": True})
        # While the port is closed, the gateway also tries the way through a control node.
        wait = "until (: </dev/tcp/127.0.0.1/8000) 2>/dev/null; do sleep 0.05; done"
        call("POST", "/web/execs", {"argv": ["bash", "-c", wait]})
        assert get() == get() == data
    metrics = secured.gateway.request("GET", "/metrics").body.decode()
    assert re.findall(r'port_connections_total{way="(\w+)"} [1-9]', metrics) == ["direct"]
