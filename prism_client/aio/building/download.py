"""Downloads the files of `ADD https://…` to this machine.

A Dockerfile may be hostile, and this machine may reach hosts that sandboxes must not reach. So a
download may use only the addresses that the build's sandboxes may connect to. All functions block.
"""

import base64
import hashlib
import http.client
import io
import ipaddress
import os
import shutil
import socket
import ssl
import string
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from email.utils import parsedate_to_datetime
from pathlib import Path
from threading import Event
from typing import Any, Final, cast
from urllib.parse import SplitResult, quote, unquote_to_bytes, urljoin, urlsplit

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.errors import ClientError
from prism_contract import egress
from prism_contract.names import shorten

#: A larger download fails.
SIZE_MAX_BYTES: Final = 4 << 30
#: A download, or a git command of a clone, fails if it takes longer.
TIME_MAX_S: Final = 900.0
#: A download fails if the server is silent for this time.
_IDLE_MAX_S: Final = 60.0
#: A download fails if this many requests in a row are redirected.
_REDIRECTS_MAX: Final = 10
#: The limit for the size is checked after each read of at most this size.
_READ_BYTES: Final = 1 << 20
#: A download or a clone notices its cancellation within this time.
_STOP_CHECK_S: Final = 0.1
_PORTS: Final = {"http": 80, "https": 443}
_CHECKSUM_PREFIX: Final = "sha256:"


def is_remote(source: str) -> bool:
    """Return whether the source of an ADD is the address of a file or a repository."""
    return source.startswith(("http://", "https://", "git://", "ssh://", "git@"))


def is_repository(url: str) -> bool:
    """Return whether an address means a Git repository, as in Docker."""
    return urlsplit(url).path.endswith(".git") or not url.startswith("http")


def download(
    url: str, target: Path, network: pb.Network, checksum: str = "", stop: Event | None = None
) -> None:
    """Download a file.

    Args:
        url: The file's address.
        target: The new file. It gets the modification time that the server reports.
        network: The network rules that say which addresses are allowed.
        checksum: The expected digest, such as sha256:1234. If empty, any content is accepted.
        stop: Another thread sets it to cancel the download.

    Raises:
        ClientError: The address is not allowed, the server has no such file, or a limit is reached.
    """
    if checksum and not checksum.startswith(_CHECKSUM_PREFIX):
        raise ClientError(f"--checksum={checksum}: use sha256:DIGEST")
    end_s = time.monotonic() + TIME_MAX_S

    def check() -> None:
        if stop is not None and stop.is_set():
            raise ClientError(f"{url}: the download was cancelled")
        if time.monotonic() > end_s:
            raise ClientError(f"{url}: more than {TIME_MAX_S / 60:.0f} min")

    try:
        digest = hashlib.sha256()
        size = 0
        with _open(url, network, check) as response, target.open("wb") as file:
            while data := response.read1(_READ_BYTES):
                size += len(data)
                if size > SIZE_MAX_BYTES:
                    raise ClientError(f"{url}: more than {SIZE_MAX_BYTES >> 30} GiB")
                digest.update(data)
                file.write(data)
        if response.length:
            raise ClientError(f"{url}: the connection ended too early")
        target.chmod(0o600)  # as in Docker
        with suppress(ValueError, OverflowError):  # the header is missing or invalid
            modified_s = parsedate_to_datetime(response.getheader("Last-Modified", "")).timestamp()
            os.utime(target, (modified_s, modified_s))
    except (OSError, http.client.HTTPException, ValueError) as error:
        raise ClientError(f"{url}: {error}") from None
    actual = _CHECKSUM_PREFIX + digest.hexdigest()
    if checksum and actual != checksum.lower():
        raise ClientError(f"{url}: it has the checksum {actual}, not {checksum}")


def clone(
    url: str,
    target: Path,
    network: pb.Network,
    checksum: str = "",
    *,
    keep_git: bool,
    stop: Event | None = None,
) -> Path:
    """Write the files of a Git repository into a new directory, without those of submodules.

    Args:
        url: Its address, with `#REFERENCE:DIRECTORY` at the end to select a revision or a
            subdirectory.
        target: The new directory.
        network: The network rules that say which addresses are allowed.
        checksum: The expected commit id, or a prefix of it. If empty, any commit is accepted.
        keep_git: Whether to keep the directory `.git`.
        stop: Another thread sets it to cancel the clone.

    Returns:
        The directory with the files, which is in `target`.

    Raises:
        ClientError: The address is not allowed, `git` failed, or the commit is another one.
    """
    parts = urlsplit(url)
    reference, _, directory = parts.fragment.partition(":")
    if parts.scheme != "https":
        raise ClientError(f"{shorten(url)}: only repositories with https:// are supported")
    if reference.startswith("-") or ".." in Path(directory).parts:
        raise ClientError(f"{shorten(url)}: use #REFERENCE:DIRECTORY")
    address = _find_address(parts, network)
    host = f"[{address}]" if ":" in address else address
    # Ignore the user's Git configuration, such as credentials and filter programs. Use no proxy: a
    # proxy would connect to any address, and this machine must check the address. In a Git
    # hook, variables such as GIT_DIR would make the commands change the user's own repository.
    environment = {
        name: text
        for name, text in os.environ.items()
        if not name.lower().endswith("_proxy")
        and (not name.startswith("GIT_") or name.startswith(("GIT_SSL_", "GIT_EXEC_PATH")))
    }
    environment |= {
        "HOME": os.devnull,  # hides the credentials in .netrc
        "GIT_CONFIG_GLOBAL": os.devnull,
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_TERMINAL_PROMPT": "0",
        "GIT_ALLOW_PROTOCOL": "https",
    }
    resolve = f"http.curloptResolve={parts.hostname}:{_port(parts)}:{host}"
    clean = parts._replace(fragment="").geturl()
    fetch = (
        "-c",
        resolve,
        "-c",
        "http.proxy=",
        "-c",
        "http.followRedirects=false",
        "fetch",
        "-q",
        "--depth=1",
    )
    for command in (
        ("init", "-q"),
        (*fetch, "--", clean, reference or "HEAD"),
        ("checkout", "-q", "FETCH_HEAD"),
        ("rev-parse", "HEAD"),
    ):
        target.mkdir(exist_ok=True)
        try:
            output = _run_git(command, target, environment, stop or Event())
        except (OSError, ClientError) as error:
            raise ClientError(f"{shorten(url)}: git: {error}") from None
    if not (commit := output.strip()).startswith(checksum.lower()):
        raise ClientError(f"{shorten(url)}: it has the commit {commit}, not {shorten(checksum)}")
    if not keep_git:
        shutil.rmtree(target / ".git")
    subdirectory = target / directory.strip("/")
    if not subdirectory.resolve().is_relative_to(target.resolve()) or not subdirectory.is_dir():
        raise ClientError(f"{shorten(url)}: it has no directory {shorten(directory)}")
    return subdirectory.resolve()


def _run_git(
    arguments: Iterable[str], directory: Path, environment: dict[str, str], stop: Event
) -> str:
    """Run a Git command, and return its output. Raise `ClientError` if it fails."""
    end_s = time.monotonic() + TIME_MAX_S
    with subprocess.Popen(  # noqa: S603  # no shell; the address is checked
        ("git", *arguments),  # noqa: S607
        cwd=directory,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        errors="replace",
        umask=0o022,  # the permissions in the image must not depend on the user's umask
    ) as git:
        while not stop.is_set() and time.monotonic() < end_s:
            with suppress(subprocess.TimeoutExpired):
                output, errors = git.communicate(timeout=_STOP_CHECK_S)
                if git.returncode:
                    raise ClientError(errors.strip())
                return output
        git.kill()
    raise ClientError("cancelled" if stop.is_set() else f"timed out after {TIME_MAX_S:g} s")


class _Receiver(io.RawIOBase):
    """Reads a socket for `http.client`, and calls `check` before each read and while it waits.

    Otherwise a server could hold a download forever, for example with endless headers.
    """

    def __init__(self, peer: socket.socket, check: Callable[[], None]) -> None:
        self._peer = peer
        self._check = check
        peer.settimeout(_STOP_CHECK_S)

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        end_s = time.monotonic() + _IDLE_MAX_S
        while time.monotonic() < end_s:
            self._check()
            with suppress(socket.timeout):
                return self._peer.recv_into(buffer)
        raise TimeoutError("timed out")


@contextmanager
def _request(
    parts: SplitResult, address: str, check: Callable[[], None]
) -> Iterator[http.client.HTTPResponse]:
    """Send one request, and yield the response."""
    query = f"?{parts.query}" if parts.query else ""
    path = quote((parts.path or "/") + query, safe=string.punctuation)
    headers = {"Host": parts.netloc.rpartition("@")[2], "User-Agent": "prism"}
    if parts.username is not None:
        credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        headers["Authorization"] = f"Basic {base64.b64encode(credentials).decode()}"
    with ExitStack() as stack:
        peer = stack.enter_context(socket.create_connection((address, _port(parts)), _IDLE_MAX_S))
        if parts.scheme == "https":
            context = ssl.create_default_context()
            peer = stack.enter_context(context.wrap_socket(peer, server_hostname=parts.hostname))
        connection = http.client.HTTPConnection(address, _port(parts))
        connection.sock = peer
        connection.request("GET", path, headers=headers)
        with http.client.HTTPResponse(cast("socket.socket", _Receiver(peer, check))) as response:
            response.begin()
            yield response


@contextmanager
def _open(
    url: str, network: pb.Network, check: Callable[[], None]
) -> Iterator[http.client.HTTPResponse]:
    """Yield the response of a server, after following all redirects."""
    for _ in range(_REDIRECTS_MAX):
        parts = urlsplit(url)
        if parts.scheme not in _PORTS or not parts.hostname:
            raise ClientError(f"{shorten(url)}: use http:// or https://")
        with _request(parts, _find_address(parts, network), check) as response:
            if response.status == http.HTTPStatus.OK:
                yield response
                return
        location = response.headers.get("Location")
        if response.status not in (301, 302, 303, 307, 308) or not location:
            raise ClientError(f"{url}: the server answered {response.status} {response.reason}")
        # `http.client` decodes headers as Latin-1.
        url = urljoin(url, quote(location, safe=string.punctuation, encoding="latin-1"))
    raise ClientError(f"{url}: too many redirects")


def _port(parts: SplitResult) -> int:
    return parts.port or _PORTS.get(parts.scheme, 0)


def _find_address(parts: SplitResult, network: pb.Network) -> str:
    """Resolve a server's name, and return an address that the network rules allow."""
    name = (parts.hostname or "").rstrip(".")
    port = _port(parts)
    is_named = any(
        egress.matches(rule.name, name) and _has_port(rule.ports, port)
        for rule in network.allow_dns
    )
    # A lookup sends the name to a DNS server, which a build without a network must not do.
    may_look_up = is_named or network.allow
    try:
        infos = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM) if may_look_up else []
    except OSError as error:
        raise ClientError(f"{shorten(name)}: {error.strerror}") from None
    for text in [str(each[4][0]) for each in infos]:
        address = ipaddress.ip_address(text)
        if is_named and egress.is_public(address):
            return text
        for rule in network.allow:
            allowed = egress.allowed_networks(ipaddress.ip_network(rule.cidr))
            if _has_port(rule.ports, port) and any(address in each for each in allowed):
                return text
    raise ClientError(
        f"the build may not connect to {shorten(name)}: allow it with --allow-dns {name}:{port}"
    )


def _has_port(ranges: Iterable[pb.PortRange], port: int) -> bool:
    pairs = [(each.first, each.last or each.first) for each in ranges]
    return not pairs or any(first <= port <= last for first, last in pairs)
