"""What the client of registries sends to servers, and how much it accepts from them."""

import contextlib
import gzip
import hashlib
import itertools
import socket
import subprocess
import sys
from unittest.mock import patch
from urllib.parse import parse_qs

import pytest

from prism_agent.data.images.credentials import IDENTITY_TOKEN, Credentials
from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.manifests import Descriptor, digest_of
from prism_agent.data.images.network.client import RegistryClient
from prism_agent.data.images.registries import Registries, RegistrySettings
from prism_agent.data.images.remote import RegistryReader
from tests.rigs.registry import open_registries
from tests.unit.agent.data.images.servers import Internal, Server, run_server


def client_of(*servers: Server) -> RegistryClient:
    """Return a client of the first server, which may also use the others."""
    registries = open_registries(*(each.address for each in servers)).registries
    return RegistryClient(servers[0].address, "app", Credentials(None), registries)


def test_a_redirect_gets_neither_the_token_nor_cookies() -> None:
    received: list[str] = []

    class Storage(Internal):
        def do_GET(self) -> None:
            received.extend(name.lower() for name in self.headers)
            self.answer(200, "manifest")

    class Registry(Internal):
        def do_GET(self) -> None:
            if self.path.startswith("/token"):
                self.answer(200, '{"token": "secret"}')
            elif self.headers["Authorization"] == "Bearer secret":
                self.answer(307, Location=f"http://{storage.address}/", Set_Cookie="a=b")
            else:
                realm = f'Bearer realm="http://{self.server.address}/token"'
                self.answer(401, WWW_Authenticate=realm)

    with run_server(Storage) as storage, run_server(Registry) as registry:
        assert client_of(registry, storage).read_manifest_or_index("1") == b"manifest"
    assert not {"authorization", "cookie"} & {*received}
    assert "transfer-encoding" not in received  # S3 refuses that


class _WithLogin(Internal):
    """Needs a login for each request. Its addresses come from the Host header, as is usual."""

    def do_GET(self) -> None:
        self._read_body()
        if not self.headers["Authorization"]:
            self.answer(401, WWW_Authenticate="Basic")
        elif self.path.endswith("/moved"):
            self.answer(307, Location="1")
        elif self.command == "GET":
            self.answer(200, "manifest")
        else:
            self.answer(202, Location=f"http://{self.headers['Host']}/upload")

    do_POST = do_PATCH = do_PUT = do_GET  # noqa: N815


def client_with_login(address: str) -> RegistryClient:
    """Return a client of a registry that may use plain HTTP."""
    credentials = Credentials(None)
    credentials.set_logins([(address, "user", "password")])
    registries = Registries(registry={address: RegistrySettings(insecure=True)})
    return RegistryClient(address, "app", credentials, registries)


def test_a_redirect_within_the_registry_keeps_the_login() -> None:
    with run_server(_WithLogin) as registry:
        assert client_with_login(registry.address).read_manifest_or_index("moved") == b"manifest"


@pytest.mark.parametrize("address", ["registry.test", "registry.test:80", "Registry.test:80"])
def test_push_to_a_registry_on_the_default_port_of_http(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = socket.create_connection

    def only_port_80(target: tuple[str, int], timeout_s: float) -> socket.socket:
        if target[1] != 80:
            raise ConnectionRefusedError
        return connect(("127.0.0.1", registry.server_port), timeout_s)

    monkeypatch.setattr(socket, "create_connection", only_port_80)
    with run_server(_WithLogin) as registry:
        assert client_with_login(address).upload(lambda: [b"data"]).size == 4


def test_a_push_renews_its_token_although_the_registry_names_no_scope() -> None:
    class WithShortTokens(_WithLogin):
        """Each token is good for one request."""

        def do_GET(self) -> None:
            if self.path.startswith("/token?"):
                scopes.extend(parse_qs(self.path.partition("?")[2])["scope"])
                valid.add(f"Bearer {len(scopes)}")
                self.answer(200, f'{{"token": "{len(scopes)}"}}')
            elif self.headers["Authorization"] in valid:
                valid.clear()
                super().do_GET()
            else:
                self._read_body()
                realm = f'Bearer realm="http://{self.server.address}/token"'
                self.answer(401, WWW_Authenticate=realm)

        do_POST = do_PATCH = do_PUT = do_GET  # noqa: N815

    scopes: list[str] = []
    valid: set[str] = set()
    with run_server(WithShortTokens) as registry:
        registries = open_registries(registry.address).registries
        client = RegistryClient(registry.address, "app", Credentials(None), registries, pushes=True)
        assert client.upload(lambda: [b"data"]) == Descriptor(digest_of(b"data"), 4)
    assert scopes == ["repository:app:pull,push"] * 3


def test_the_address_of_an_upload_is_relative_to_its_last_request() -> None:
    class Relative(Internal):
        def do_POST(self) -> None:
            self._read_body()
            paths.append(self.path.partition("&")[0])
            self.answer(202, Location=f"1?state={len(paths)}")

        do_PATCH = do_PUT = do_POST  # noqa: N815

    paths: list[str] = []
    with run_server(Relative) as registry:
        client_of(registry).upload(lambda: [b"data"])
    assert paths[1:] == [f"/v2/app/blobs/uploads/1?state={each}" for each in (1, 2)]


def test_a_refresh_token_does_not_follow_a_redirect() -> None:
    class Moved(Internal):
        def do_GET(self) -> None:
            self.answer(401, WWW_Authenticate=f'Bearer realm="http://{self.server.address}/token"')

        def do_POST(self) -> None:
            self._read_body()
            self.answer(307, Location=f"http://{other.address}/token")

    with run_server(Internal) as other, run_server(Moved) as registry:
        credentials = Credentials(None)
        credentials.set_logins([(registry.address, IDENTITY_TOKEN, "refresh")])
        registries = open_registries(registry.address, other.address).registries
        client = RegistryClient(registry.address, "app", credentials, registries)
        with pytest.raises(ImageError, match="status 307"):
            client.read_manifest_or_index("1")
    assert other.connections == 0


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
def test_a_manifest_must_have_the_digest_in_the_reference(algorithm: str) -> None:
    class Constant(Internal):
        def do_GET(self) -> None:
            self.answer(200, "{}")

    with run_server(Constant) as registry:
        reader = RegistryReader(Credentials(None), open_registries(registry.address).registries)
        for data, problem in ((b"other", "another digest"), (b"{}", "no configuration")):
            digest = f"{algorithm}:{hashlib.new(algorithm, data).hexdigest()}"
            with pytest.raises(ImageError, match=problem):
                reader.find(OwnedName.parse(f"{registry.address}/app@{digest}"))


_LAYER = bytes(range(256)) * 64
_BLOB = Descriptor(digest_of(_LAYER), len(_LAYER))


class _Layers(Internal):
    def send_layer(self, size: int = len(_LAYER)) -> None:
        start = int(self.headers.get("Range", "bytes=0-")[6:-1])
        head = b"HTTP/1.1 206 OK\r\nContent-Length: %d\r\n\r\n" % (len(_LAYER) - start)
        self.wfile.write(head + _LAYER[start : start + size])
        self.close_connection = True


@pytest.mark.parametrize(
    ("status", "retry_after", "refusals", "shortest_s"),
    [(429, "2", 6, 2), (429, "", 6, 0.25), (503, "nonsense", 3, 0.25)],
)
def test_reads_wait_for_a_busy_registry(
    status: int, retry_after: str, refusals: int, shortest_s: float
) -> None:
    class Busy(_Layers):
        def do_GET(self) -> None:
            if next(requests) % (refusals + 1) < refusals:
                self.answer(status, Retry_After=retry_after)
            else:
                self.send_layer()

    requests = itertools.count()
    with run_server(Busy) as registry:
        client = client_of(registry)
        with patch.object(vars(client)["_aborted"], "wait", return_value=False) as wait:
            assert client.read_manifest_or_index("1") == _LAYER
            assert b"".join(client.stream_blob(_BLOB)) == _LAYER
    assert wait.call_count == 2 * refusals
    assert min(it.args[0] for it in wait.call_args_list) >= shortest_s


@pytest.mark.parametrize("retry_after", ["21600", "Fri, 01 Jan 2100 00:00:00 GMT"])
def test_a_quota_of_pulls_fails_at_once(retry_after: str) -> None:
    class Exhausted(Internal):
        def do_GET(self) -> None:
            requests.append(self.path)
            self.answer(429, Retry_After=retry_after)

    requests: list[str] = []
    with run_server(Exhausted) as registry, pytest.raises(ImageError, match="limits the number"):
        client_of(registry).read_manifest_or_index("1")
    assert len(requests) == 1


def test_a_download_goes_on_while_it_makes_progress_and_then_leaves_its_mirror() -> None:
    class Mirror(_Layers):
        def do_GET(self) -> None:
            if (number := next(requests)) == 3:
                self.answer(503)
            elif number < 7:
                self.send_layer(1000)
            else:
                self.answer(404)

    class Registry(_Layers):
        def do_GET(self) -> None:
            ranges.append(self.headers["Range"])
            self.send_layer()

    requests = itertools.count()
    ranges: list[str] = []
    with run_server(Mirror) as mirror, run_server(Registry) as registry:
        settings = {
            registry.address: RegistrySettings(insecure=True, mirrors=(mirror.address,)),
            mirror.address: RegistrySettings(insecure=True),
        }
        reader = RegistryReader(Credentials(None), Registries(registry=settings))
        client = reader.clients(OwnedName.parse(f"{registry.address}/app:1"))[0]
        assert b"".join(client.stream_blob(_BLOB)) == _LAYER
    assert ranges == ["bytes=6000-"]


def test_endless_redirects_end() -> None:
    class Circle(Internal):
        def do_GET(self) -> None:
            self.answer(307, Location=self.path)

    with run_server(Circle) as registry, pytest.raises(ImageError, match="status 307"):
        client_of(registry).read_manifest_or_index("1")


def test_an_answer_is_not_decompressed() -> None:
    packed = gzip.compress(bytes(1 << 20))

    class Bomb(Internal):
        def do_GET(self) -> None:
            head = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n"
            self.wfile.write(head % len(packed) + packed)

    with run_server(Bomb) as registry:
        assert client_of(registry).read_manifest_or_index("1") == packed


def test_an_endless_answer_is_refused() -> None:
    class Endless(Internal):
        def do_GET(self) -> None:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            with contextlib.suppress(ConnectionError):
                while True:
                    self.wfile.write(bytes(1 << 16))

    with run_server(Endless) as registry, pytest.raises(ImageError, match="too large"):
        client_of(registry).read_manifest_or_index("1")


def test_the_agent_starts_without_the_http_client() -> None:
    code = "import sys, prism_agent.node.agent; sys.exit('httpcore2' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_push_to_a_missing_repository_says_so() -> None:
    class WithoutRepositories(Internal):
        do_POST = Internal.do_GET  # noqa: N815

    with run_server(WithoutRepositories) as registry:
        client = client_of(registry)
        with pytest.raises(ImageError, match="no such repository"):
            client.upload(lambda: [b"data"])
        with pytest.raises(ImageError, match="no such repository"):
            client.add_blob(b"data")


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (
            b"\x15\x03\x03\x00\x02\x02\x28",
            r"refuses the TLS connection \(.*alert handshake failure",
        ),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "does not use TLS"),
    ],
    ids=["alert", "http"],
)
def test_only_a_registry_without_tls_is_said_to_lack_it(answer: bytes, message: str) -> None:
    class Refusing(Internal):
        def handle(self) -> None:
            self.rfile.read(int.from_bytes(self.rfile.read(5)[3:]))  # the ClientHello
            self.wfile.write(answer)

    with run_server(Refusing) as registry:
        client = client_of(registry)
        vars(client)["_may_use_http"] = False  # as for an address that is not on loopback
        with pytest.raises(ImageError, match=message):
            client.read_manifest_or_index("1")
