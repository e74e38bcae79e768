"""Files that ADD downloads."""

import hashlib
import socket
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_client import ClientError
from prism_client.aio.building import download as module
from prism_client.aio.building.download import clone, download
from prism_client.spec_texts import parse_network

DIGEST = f"sha256:{hashlib.sha256(b'content').hexdigest()}"


class Server(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        answers = {"/file": (200, b"content"), "/moved": (302, b""), "/out": (302, b"")}
        answers |= {"/?file": answers["/file"], "/%C3%BC%20%25": answers["/file"]}
        status, body = answers.get(self.path.removesuffix("?undated"), (404, b""))
        if self.path == "/private" and self.headers["Authorization"] == "Basic bWU6YUBi":
            status, body = answers["/file"]
        self.send_response(status)
        if status == 302:
            self.send_header("Location", "/file" if self.path == "/moved" else "http://10.0.0.1/")
        date = "0" if "?undated" in self.path else "Thu, 01 Jan 1970 00:01:40 GMT"
        self.send_header("Last-Modified", date)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A server on this machine, whose address counts as a public one."""
    monkeypatch.setattr(module.egress, "is_public", lambda each: str(each) == "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), Server) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://localhost:{server.server_port}"
        server.shutdown()
        thread.join()


def test_files_are_downloaded(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    network = parse_network([], ["localhost"])
    target = tmp_path / "file"
    download(f"{url}/moved", target, network, DIGEST)
    assert target.read_bytes() == b"content"
    assert target.stat().st_mtime == 100
    assert target.stat().st_mode & 0o777 == 0o600
    download(f"{url}/file?undated", target, network, DIGEST)
    for path, checksum, why in (
        ("none", "", "404"),
        ("out", "", "may not connect to '10.0.0.1'"),
        ("file", "sha256:00", "it has the checksum"),
        ("file", "md5:00", "use sha256"),
    ):
        with pytest.raises(ClientError, match=why):
            download(f"{url}/{path}", target, network, checksum)
    (stop := threading.Event()).set()
    with pytest.raises(ClientError, match="cancelled"):
        download(f"{url}/file", target, network, stop=stop)
    monkeypatch.setattr(module, "SIZE_MAX_BYTES", 3)
    with pytest.raises(ClientError, match="more than"):
        download(f"{url}/file", target, network)


@pytest.mark.parametrize("rest", ["?file", "/ü %25"])
def test_an_address_needs_no_path_and_no_escapes(url: str, tmp_path: Path, rest: str) -> None:
    download(url + rest, tmp_path / "file", parse_network([], ["localhost"]), DIGEST)


def test_only_addresses_that_sandboxes_may_reach_are_used(tmp_path: Path) -> None:
    # The last one is a metadata service, which only a rule for exactly this address allows.
    for rules, address in (
        ([], "http://127.0.0.1/"),
        (["0.0.0.0/0"], "http://127.0.0.1/"),
        (["9.9.9.9:443"], "http://9.9.9.9/"),
        (["169.254.0.0/16"], "http://169.254.169.254/"),
    ):
        with pytest.raises(ClientError, match="may not connect"):
            download(address, tmp_path / "file", parse_network(rules, []))
    with pytest.raises(ClientError, match="may not connect"):
        clone("https://127.0.0.1/a.git", tmp_path / "git", parse_network([], []), keep_git=False)


def test_repositories_are_not_fetched_through_a_proxy(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        proxy.setblocking(False)
        for name in ("https_proxy", "ALL_PROXY"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.getsockname()[1]}")
        address = url.replace("http:", "https:") + "/a.git"
        with pytest.raises(ClientError, match="unable to access"):  # the server has no TLS
            clone(address, tmp_path / "git", parse_network([], ["localhost"]), keep_git=False)
        with pytest.raises(BlockingIOError):
            proxy.accept()


def test_a_build_without_a_network_looks_up_no_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=AssertionError))
    with pytest.raises(ClientError, match="may not connect"):
        download("http://secret.example.org/", tmp_path / "file", parse_network([], []))


def test_a_clone_checks_its_commit_and_ignores_the_repository_of_the_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    process = Mock(returncode=0, communicate=Mock(return_value=("abc123\n", "")))
    git = Mock(return_value=nullcontext(process))
    monkeypatch.setattr("subprocess.Popen", git)
    monkeypatch.setenv("GIT_DIR", "/home/user/work/.git")
    network = parse_network(["9.9.9.9"], [])
    (tmp_path / "link").symlink_to(".")
    assert clone("https://9.9.9.9/a.git#:link", tmp_path, network, "abc", keep_git=True) == tmp_path
    assert git.call_args.kwargs["umask"] == 0o022
    assert "GIT_DIR" not in git.call_args.kwargs["env"]
    assert not Path(git.call_args.kwargs["env"]["HOME"]).is_dir()
    with pytest.raises(ClientError, match="it has the commit abc123"):
        clone("https://9.9.9.9/a.git", tmp_path, network, "def", keep_git=True)
    (stop := threading.Event()).set()
    with pytest.raises(ClientError, match="cancelled"):
        clone("https://9.9.9.9/a.git", tmp_path, network, keep_git=True, stop=stop)
    process.kill.assert_called_once()


def test_the_password_in_an_address_is_sent(url: str, tmp_path: Path) -> None:
    address = url.replace("//", "//me:a%40b@") + "/private"
    download(address, tmp_path / "file", parse_network([], ["localhost"]), DIGEST)


@pytest.mark.usefixtures("url")
@pytest.mark.parametrize("why", ["cancelled", "more than"])
def test_a_download_can_end_while_it_waits_for_the_headers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    stop = threading.Event()
    if why == "cancelled":
        stop.set()
    else:
        monkeypatch.setattr(module, "TIME_MAX_S", 0.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"http://localhost:{silent.getsockname()[1]}/"
        with pytest.raises(ClientError, match=why):
            download(address, tmp_path / "file", parse_network([], ["localhost"]), stop=stop)
