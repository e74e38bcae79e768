"""Who reaches the ports of a sandbox in a cluster with tokens."""

import contextlib
import dataclasses
import http.client
import itertools
import re
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest
import pytest_asyncio
from prism.access.v1 import access_pb2
from prism.project.v1 import project_pb2, project_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations.lifecycle import create_sandbox
from prism_client.aio.operations.sandboxes import find_sandbox
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.config import load_config
from tests.integration.gateway.e2b_sandboxes import check_ends, open_streams
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.gateway import Answer, E2BSandbox, GatewayClient, run_gateway
from tests.rigs.tokens import access, bearer, create
from tests.rigs.waiting import WAIT_S, until, wait_for

pytestmark = pytest.mark.asyncio(loop_scope="module")

SERVER = Path(__file__).with_name("page_server.py").read_text()
PORT = 8000
OTHER_PORT = 8001
BROWSER = {"Accept": "text/html", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Site": "none"}


@dataclass
class Setup:
    """A gateway, and a sandbox of the project "blue" with two web servers.

    Attributes:
        operator: Token of an operator.
        user: Token of a user of "blue".
        other_user: Token of a user of another project.
    """

    node: ControlNode
    gateway: GatewayClient
    connection: Connection
    sandbox: AsyncSandbox
    operator: str
    user: str
    other_user: str

    def host(self, port: int = PORT) -> str:
        return f"{port}-blue-{self.sandbox.id}.localhost"

    def get(self, path: str = "/", port: int = PORT, /, **headers: str) -> Answer:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return self.gateway.request("GET", path, headers={"Host": self.host(port), **named})

    async def ticket(self, port: int = PORT, ttl: float = 60) -> str:
        return (await self.sandbox.url(port, ttl=ttl)).partition("?prism-ticket=")[2]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster of its own, because the first token closes it."""
    async with Cluster(tmp_path_factory.mktemp("cluster"), agents=["one"]) as made:
        yield made


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def setup(cluster: Cluster) -> AsyncIterator[Setup]:
    (node,) = cluster.nodes
    operator = create(node, "operator", access_pb2.ROLE_OPERATOR)
    projects = project_pb2_grpc.ProjectServiceStub(node.channel)
    for name in ("blue", "red"):
        request = project_pb2.CreateProjectRequest(name=name)
        projects.CreateProject(request, timeout=WAIT_S, metadata=bearer(operator))
    user = create(node, "user", access_pb2.ROLE_USER, by=operator, project="blue")
    other_user = create(node, "other-user", access_pb2.ROLE_USER, by=operator, project="red")
    config = load_config(node.api, token=user)
    connection = Connection(dataclasses.replace(config, gateway="http://localhost:8080"))
    made = await create_sandbox(connection, "host", {"wake_on_request": True})
    sandbox = AsyncSandbox(*made)
    await sandbox.files.write("/tmp/server.py", SERVER)
    for port in (PORT, OTHER_PORT):
        await sandbox.start_exec(["python3", "/tmp/server.py", str(port)])
        async with sandbox.forward(port):
            pass
    # Unused connections to programs stay open, however slow the machine is.
    prelude = "from prism_gateway.ports import programs; programs._IDLE_TIMEOUT_S = 600"
    with run_gateway(node.api, token=operator, prelude=prelude) as client:
        yield Setup(
            node=node,
            gateway=client,
            connection=connection,
            sandbox=sandbox,
            operator=operator,
            user=user,
            other_user=other_user,
        )
    await sandbox.delete()
    await connection.close()


async def test_a_port_needs_a_token_of_its_project(setup: Setup) -> None:
    refused = setup.get()
    assert refused.status == 401
    assert f"prismctl sandbox url {setup.sandbox.id} 8000" in refused.json["message"]
    assert setup.get(**BROWSER).headers["content-type"].startswith("text/html")
    own = {"Authorization": "Basic eDp5", "Cookie": "a=1; prism-session=x"}
    answer = setup.get("/x?y=1", PORT, Prism_Token=setup.user, Prism_Project="blue", **own)
    assert answer.status == 200
    seen = answer.json
    assert seen["path"] == "/x?y=1"
    assert seen["cookie"] == "a=1"
    assert seen["authorization"] == "Basic eDp5"
    assert not [name for name in seen["headers"] if name.startswith("prism-")]
    assert setup.get(Prism_Token=setup.operator).status == 200
    assert setup.get(Prism_Token=setup.other_user).status == 403
    damaged = setup.user[:-1] + ("1" if setup.user.endswith("0") else "0")
    assert setup.get(Prism_Token=damaged).status == 401
    assert setup.get(Authorization=f"Bearer {setup.user}").status == 401
    assert setup.get(Prism_Token="é").status == 401


async def test_each_request_of_a_load_balancer_is_checked(setup: Setup) -> None:
    with contextlib.closing(http.client.HTTPConnection(setup.gateway.address, timeout=60)) as one:
        for token, status in ((setup.user, 200), ("", 401), (setup.other_user, 403)) * 2:
            one.request("GET", "/", headers={"Host": setup.host(), "Prism-Token": token})
            answer = one.getresponse()
            answer.read()
            assert answer.status == status
    assert b'way="direct"' in setup.gateway.request("GET", "/metrics").body


async def test_names_of_sandboxes_need_a_token_of_their_project(setup: Setup) -> None:
    name = setup.sandbox.name
    host = {"Host": f"{PORT}-{name}.localhost"}
    refused = setup.get(**host)
    assert refused.status == 401
    assert f"prismctl sandbox url {name} {PORT}" in refused.json["message"]
    assert setup.get(**host, Prism_Token=setup.user).status == 200
    assert setup.get(**host, Prism_Token=setup.other_user).status == 404
    beginning = {"Host": f"{PORT}-{name[:-1]}.localhost"}
    assert setup.get(**beginning, Prism_Token=setup.user).status == 404
    path = f"/ports/{name}/{PORT}/x"
    answer = setup.gateway.request("GET", path, headers={"Prism-Token": setup.user})
    assert answer.json["path"] == "/x"


async def test_a_signed_url_opens_one_port_in_a_browser(setup: Setup) -> None:
    ticket = await setup.ticket()
    opened = setup.get(f"//evil.example/a?b=1&prism-ticket={ticket}", **BROWSER)
    assert opened.status == 303
    assert opened.headers["location"] == "/evil.example/a?b=1"
    cookie = opened.headers["set-cookie"]
    assert "domain" not in cookie.lower()
    assert {"HttpOnly", "SameSite=Lax", "Path=/"} <= set(cookie.split("; "))
    pair = cookie.partition(";")[0]
    shown = setup.get("/assets/a.css", Cookie=f"x=1; {pair}", Sec_Fetch_Site="same-origin")
    assert shown.status == 200
    assert shown.json["cookie"] == "x=1"
    assert "Domain" not in shown.headers["set-cookie"]
    assert "service-worker-allowed" in shown.headers
    assert "clear-site-data" not in shown.headers
    # A program needs no cookie.
    assert setup.get(f"/a?prism-ticket={ticket}&b=1").json["path"] == "/a?b=1"
    assert setup.get("/", OTHER_PORT, Cookie=pair).status == 403
    assert setup.get(f"/?prism-ticket={ticket}", OTHER_PORT).status == 403


async def test_a_changed_or_expired_signature_opens_nothing(setup: Setup, slack: int) -> None:
    ticket = await setup.ticket()
    prefix, port, expire, rest = ticket.split(".", 3)
    assert int(port) == PORT
    forged = [
        f"{prefix}.{port}.{int(expire) + 1}.{rest}",
        f"{prefix}.{OTHER_PORT}.{expire}.{rest}",
        re.sub(r"tk-\w+", "tk-" + "0" * 20, ticket),
        ticket[:-1],
        "port_x",
    ]
    for text in forged:
        for port_number in (PORT, OTHER_PORT):
            refused = setup.get(f"/?prism-ticket={text}", port_number)
            assert refused.status in (401, 403)
            assert "get a new one with `prismctl sandbox url" in refused.json["message"]
    # The ticket allows no other call.
    assert setup.gateway.request("GET", "/e2b/sandboxes", None, {"X-API-Key": ticket}).status == 401
    short = await setup.ticket(ttl=slack)
    assert setup.get(f"/?prism-ticket={short}").status == 200
    # Open connections end within a second after the ticket.
    end_s = int(short.split(".")[2]) + 1
    wait_for("its end", lambda: time.time() >= end_s)
    assert setup.get(f"/?prism-ticket={short}").status == 401


async def test_pages_of_other_hosts_cannot_use_the_cookie(setup: Setup) -> None:
    cookie = f"prism-port={await setup.ticket()}"
    foreign = "http://8000-sb-other.localhost"
    upgrade = {
        "Upgrade": "websocket",
        "Connection": "Upgrade",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    }
    for headers in (
        {"Origin": foreign},
        {"Sec-Fetch-Site": "same-site", "Sec-Fetch-Mode": "no-cors"},
        {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "cors", "Origin": foreign},
        {"Origin": foreign, **upgrade},
        {"Origin": "null", **upgrade},
        upgrade,
    ):
        assert setup.get("/", Cookie=cookie, **headers).status == 403, headers
    link = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
    assert setup.get("/", Cookie=cookie, **link).status == 200
    own = {"Origin": f"http://{setup.host()}"}
    assert setup.get("/", Cookie=cookie, **own).status == 200
    assert setup.get("/", Cookie=cookie, X_Forwarded_Proto="https", **own).status == 403


async def test_a_connection_serves_several_requests_of_one_client(setup: Setup) -> None:
    def connection(path: str, token: str) -> int:
        return int(setup.get(path, Prism_Token=token).json["connection"])

    first = connection("/", setup.user)
    assert connection("/hangup", setup.user) == first
    assert connection("/", setup.user) != first
    assert connection("/", setup.operator) != connection("/", setup.user)
    # The program takes a body for the next request, whose answer another visitor would get.
    headers = {"Host": setup.host(), "Prism-Token": setup.user}
    hidden = b"GET /hidden HTTP/1.1\r\nHost: a\r\nX: "
    posted = setup.gateway.request("POST", "/", hidden, headers).json
    assert connection("/", setup.user) != posted["connection"]


async def test_a_path_has_no_rights_on_the_gateways_host(setup: Setup) -> None:
    base = f"/ports/blue-{setup.sandbox.id}/{PORT}"

    def get(path: str, **headers: str) -> Answer:
        return setup.gateway.request("GET", path, headers=headers)

    assert get(f"{base}/", Cookie=f"prism-port={await setup.ticket()}").status == 401
    inside = f"{base}/~{await setup.ticket()}"
    assert get(inside).headers["location"] == f"{inside}/"
    page = get(f"{inside}/a/b?c=1", Cookie="prism-session=secret; other=1")
    assert page.json["path"] == "/a/b?c=1"
    assert page.json["cookie"] is None
    policy = page.headers["content-security-policy"]
    assert policy == "sandbox allow-scripts allow-forms allow-popups allow-downloads"
    assert (
        not {
            "access-control-allow-credentials",
            "clear-site-data",
            "service-worker-allowed",
            "set-cookie",
            "secure-session-registration",
        }
        & page.headers.keys()
    )
    assert get(f"{inside}/redirect").headers["location"] == f"{inside}/elsewhere"
    assert get(f"{inside}/sw.js", **{"Service-Worker": "script"}).status == 403
    other = inside.replace(f"/{PORT}/", f"/{OTHER_PORT}/")
    assert get(f"{other}/").status == 403
    assert get(f"{base}/", **{"Prism-Token": setup.user}).status == 200


async def test_a_port_can_be_public(setup: Setup) -> None:
    url = await setup.sandbox.url(OTHER_PORT, public=True)
    assert url == f"http://{setup.host(OTHER_PORT)}:8080/"

    def status(port: int) -> int:
        return setup.get("/", port).status

    wait_for("the public port", lambda: status(OTHER_PORT) == 200)
    assert status(PORT) == 401
    assert "prism-ticket=" in await setup.sandbox.url(OTHER_PORT, public=False)
    wait_for("the private port", lambda: status(OTHER_PORT) == 401)


async def test_a_request_wakes_a_paused_sandbox(setup: Setup) -> None:
    await setup.sandbox.pause()
    assert setup.get().status == 401
    assert (await setup.sandbox.info()).state == "PAUSED"
    assert setup.get(Prism_Token=setup.user).status == 200

    async def is_ready() -> bool:
        return (await setup.sandbox.info()).state == "READY"

    # The agent can serve the gateway before the control node has its report.
    await until(is_ready)


@pytest.mark.parametrize("on_idle", ["stop", "pause"])
async def test_a_signed_link_wakes_an_idle_sandbox(setup: Setup, on_idle: str) -> None:
    options = {
        "idle_timeout": 3,
        "on_idle": on_idle,
        "start_command": ["python3", "-m", "http.server", str(PORT)],
        "ready_check": PORT,
    }
    async with AsyncSandbox(*await create_sandbox(setup.connection, "host", options)) as sandbox:
        own = dataclasses.replace(setup, sandbox=sandbox)
        path = f"/?prism-ticket={await own.ticket()}"

        async def is_asleep() -> bool:
            return (await sandbox.info()).state in ("STOPPED", "PAUSED")

        await until(is_asleep)
        assert own.get().status == 401
        assert await is_asleep()
        with ThreadPoolExecutor(4) as pool:
            assert [it.status for it in pool.map(own.get, [path] * 4)] == [200] * 4


async def test_access_ends_with_the_token_that_gave_it(setup: Setup) -> None:
    secret = create(setup.node, "short", access_pb2.ROLE_USER, by=setup.operator, project="blue")
    connection = Connection(dataclasses.replace(setup.connection.config, token=secret))
    handle = AsyncSandbox(*await find_sandbox(connection, setup.sandbox.id))
    ticket = (await handle.url(PORT)).partition("?prism-ticket=")[2]
    gateway = setup.gateway
    name = f"blue-{setup.sandbox.id}"
    path = f"/e2b/sandboxes/{name}/connect"
    made = gateway.request("POST", path, {}, {"X-API-Key": secret}).json
    envd = {"E2b-Sandbox-Id": name, "X-Access-Token": made["envdAccessToken"]}

    def works() -> list[bool]:
        return [
            setup.get(f"/?prism-ticket={ticket}").status == 200,
            gateway.request("GET", "/envs", headers=envd).status == 200,
        ]

    assert works() == [True, True]
    request = access_pb2.RevokeTokenRequest(token="short")
    access(setup.node).RevokeToken(request, timeout=WAIT_S, metadata=bearer(setup.operator))

    def has_ended() -> bool:
        try:
            return works() == [False, False]
        except http.client.IncompleteRead:  # an answer ends with the token, too
            return False

    wait_for("the end of the access", has_ended)
    await connection.close()


async def test_open_streams_end_with_their_token_in_all_apis(setup: Setup, slack: int) -> None:
    gateway = setup.gateway
    sandbox = setup.sandbox.id
    name = f"open-{slack}"  # a second attempt finds what the first one has made
    secret = create(setup.node, name, access_pb2.ROLE_USER, by=setup.operator, project="blue")
    key = {"X-API-Key": secret}
    token = {"Authorization": f"Bearer {secret}"}
    private = {"templateID": "base", "network": {"allowPublicTraffic": False}}
    made = gateway.request("POST", "/e2b/v2/sandboxes", private, key).json
    envd = {"E2b-Sandbox-Id": made["sandboxID"], "X-Access-Token": made["envdAccessToken"]}
    other = AsyncSandbox(*await find_sandbox(setup.connection, made["sandboxID"][len("blue-") :]))
    sink = "import socket\ns = socket.create_server(('', 9000))\nkept = []\n"
    sink += "while True: kept.append(s.accept())"
    await other.start_exec(["python3", "-c", sink])
    async with other.forward(9000):
        pass
    port = {"Host": f"9000-{made['sandboxID']}.localhost"}
    volume = gateway.request("POST", "/e2b/volumes", {"name": name}, key).json
    content = f"/e2b/volumecontent/{volume['volumeID']}"
    of_volume = {"Authorization": f"Bearer {volume['token']}"}
    assert gateway.request("GET", f"{content}/dir?path=/", None, of_volume).status == 200
    uploads = {
        "REST": ("PUT", f"/v1/sandboxes/{sandbox}/files?path=/tmp/rest", token),
        "E2B file": ("POST", "/files?path=/tmp/e2b", envd),
        "E2B volume": ("PUT", f"{content}/file?path=/a", of_volume),
        "E2B port": ("POST", "/", {**port, "E2b-Traffic-Access-Token": made["trafficAccessToken"]}),
        "port": ("POST", "/", {**port, "Prism-Token": secret}),
    }
    streams = open_streams(E2BSandbox(gateway, made["sandboxID"], made["envdAccessToken"]))
    revoked = threading.Event()
    began = threading.Barrier(len(uploads) + 2)

    def parts() -> Iterator[bytes]:
        """Yield data slowly, until some seconds after the revocation."""
        for number in itertools.count():
            yield b"x" * 1000
            if number == 10:
                began.wait(WAIT_S)
            if revoked.wait(0.05):
                break
        for _ in range(60 * slack):
            time.sleep(0.05)  # a slow client
            yield b"x" * 1000

    def is_cut_off(method: str, path: str, headers: dict[str, str]) -> bool:
        one = http.client.HTTPConnection(gateway.address, timeout=2 * slack)
        with contextlib.closing(one):
            with contextlib.suppress(ConnectionError):
                one.request(method, path, parts(), headers)
            try:
                return one.getresponse().status in (401, 502)
            except OSError as error:
                return isinstance(error, ConnectionError)

    def is_call_cut_off() -> bool:
        first = pb.WriteFileRequest(sandbox=sandbox, path="/tmp/grpc")
        requests = itertools.chain([first], (pb.WriteFileRequest(data=each) for each in parts()))
        call = setup.node.sandboxes.WriteFile.future(requests, metadata=bearer(secret))
        return call.code() is grpc.StatusCode.UNAUTHENTICATED

    with ThreadPoolExecutor(len(uploads) + 1) as threads:
        results = {api: threads.submit(is_cut_off, *each) for api, each in uploads.items()}
        results["gRPC"] = threads.submit(is_call_cut_off)
        try:
            began.wait(WAIT_S)
            assert not any(each.done() for each in results.values())
            setup.node.call("RotateToken", bearer(setup.operator), token=name)
        finally:
            revoked.set()
    assert [api for api, each in results.items() if not each.result()] == []
    check_ends(streams, "unauthenticated", "revoked")
    assert not {"grpc", "rest"} & set((await setup.sandbox.exec("ls /tmp")).stdout.split())
    assert "e2b" not in (await other.exec("ls /tmp")).stdout.split()
    await other.delete()


@pytest.mark.parametrize("api", ["port", "rest"])
async def test_one_project_cannot_take_all_connections(setup: Setup, api: str) -> None:
    path, headers = {
        "port": ("/endless", {"Host": setup.host(), "Prism-Token": setup.user}),
        "rest": ("/v1/sandboxes:watch", {"Authorization": f"Bearer {setup.user}"}),
    }[api]
    with (
        run_gateway(setup.node.api, "--connections-max=12", token=setup.operator) as gateway,
        contextlib.ExitStack() as stack,
    ):
        statuses = []
        for _ in range(10):
            one = http.client.HTTPConnection(gateway.address, timeout=60)
            stack.callback(one.close)
            one.request("GET", path, headers=headers)
            statuses.append(stack.enter_context(one.getresponse()).status)
            if statuses[-1] != 200:
                one.close()
        assert statuses == [200] * 9 + [429]
        other = {"Authorization": f"Bearer {setup.other_user}"}
        assert gateway.request("GET", "/v1/sandboxes", headers=other).status == 200
