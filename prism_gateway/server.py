"""Runs the gateway's HTTP server until the process is told to stop."""

import asyncio
import contextlib
import hashlib
import logging
import signal
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import uvicorn

from prism_client.config import ClientConfig
from prism_contract.addresses import Address
from prism_contract.errors import StartupError
from prism_daemon_base.listening import listen
from prism_daemon_base.watchdog import Watchdog
from prism_gateway.app import GatewayApp
from prism_gateway.cluster import Cluster
from prism_gateway.e2b.access import Access
from prism_gateway.e2b.keys import Keys
from prism_gateway.e2b.settings import Settings
from prism_gateway.ports.websocket import MESSAGE_BYTES_MAX
from prism_gateway.protocol import LimitedProtocol, SmallSocketProtocol
from prism_gateway.sandbox_fusion.languages import Language
from prism_gateway.sandbox_fusion.service import RunCodeService

logger = logging.getLogger(__name__)

#: Longer than proxies and SDKs keep idle connections, so that the client closes an idle connection
#: first. Otherwise a request could arrive while the gateway closes its connection.
_KEEP_ALIVE_S: Final = 310
#: At a shutdown, open requests have this time to finish. Then they are cancelled.
_STOP_TIMEOUT_S: Final = 5
#: The gateway does not start with a shorter secret in --secret-file.
_SECRET_BYTES_MIN: Final = 32


@dataclass(frozen=True, slots=True)
class GatewaySettings:
    """The settings of the gateway.

    Attributes:
        listen: Address to listen on.
        cluster: Where the cluster is.
        domain: Domain for the host names of ports.
        connections_max: Maximum number of concurrent client connections.
        port_idle_timeout_s: Time without data after which a connection to a port is closed.
        e2b_image: Image of E2B's template `base`.
        e2b_image_key: Key of the metadata that names the image of an E2B sandbox; empty if there is
            none.
        e2b_history_s: The option `history` of E2B sandboxes; None means its default.
        e2b_model: The option `model` of E2B sandboxes; empty if there is none.
        e2b_internet: Whether E2B sandboxes have access to the internet.
        e2b_builds: How many templates are built at the same time.
        languages: The languages of /run_code.
        run_code_wait_s: How long a request to /run_code may wait for the cluster.
        secret: Derives the access tokens of sandboxes.
    """

    listen: Address
    cluster: ClientConfig
    domain: str
    connections_max: int
    port_idle_timeout_s: float
    e2b_image: str
    e2b_image_key: str
    e2b_history_s: float | None
    e2b_model: str
    e2b_internet: bool
    e2b_builds: int
    languages: dict[str, Language]
    run_code_wait_s: float
    secret: bytes


class _Server(uvicorn.Server):
    """Leaves the signals to `serve`, which ends the process with the status 0."""

    def __init__(self, watchdog: Watchdog, config: uvicorn.Config) -> None:
        super().__init__(config)
        self._watchdog = watchdog

    async def main_loop(self) -> None:
        """Report that the server listens, and run until its shutdown begins."""
        self._watchdog.notify_ready()
        with self._watchdog.watching():
            await super().main_loop()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Do nothing."""
        yield


async def serve(settings: GatewaySettings) -> int:
    """Serve requests until SIGTERM or SIGINT.

    Returns:
        The exit status.

    Raises:
        StartupError: The address cannot be used.
    """
    listeners = listen(settings.listen, "--listen")
    port = listeners[0].getsockname()[1]
    # A custom domain is behind a TLS proxy on port 443.
    domain = settings.domain if settings.domain != "localhost" else f"localhost:{port}"
    scheme = "http" if settings.domain == "localhost" else "https"
    cluster = Cluster(
        replace(settings.cluster, gateway=f"{scheme}://{domain}"), settings.connections_max
    )
    keys = Keys(cluster)
    access = Access(settings.secret, keys)
    e2b = Settings(
        access,
        keys,
        image=settings.e2b_image,
        domain=domain,
        has_internet=settings.e2b_internet,
        image_key=settings.e2b_image_key,
        history_s=settings.e2b_history_s,
        model=settings.e2b_model,
    )
    run_code = RunCodeService(
        cluster, settings.domain, settings.secret, settings.languages, settings.run_code_wait_s
    )
    app = GatewayApp(
        cluster, settings.domain, e2b, settings.port_idle_timeout_s, settings.e2b_builds, run_code
    )
    server = _Server(
        app.watchdog,
        uvicorn.Config(
            app,
            interface="asgi3",
            http=LimitedProtocol,
            ws=SmallSocketProtocol,
            ws_max_size=MESSAGE_BYTES_MAX,
            # With compression, a few bytes could become a message that takes seconds to read, and
            # the limit is checked afterwards.
            ws_per_message_deflate=False,
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            # The addresses in these headers are not used.
            proxy_headers=False,
            # Uvicorn refuses requests when this number is reached, not when it is exceeded.
            limit_concurrency=settings.connections_max + 1,
            timeout_keep_alive=_KEEP_ALIVE_S,
            timeout_graceful_shutdown=_STOP_TIMEOUT_S,
        ),
    )
    # The gateway logs failed requests itself.
    logging.getLogger("uvicorn").setLevel(logging.CRITICAL)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, setattr, server, "should_exit", True)
    logger.info("listening on %s", Address(settings.listen.host, port))
    try:
        async with app.run(), asyncio.TaskGroup() as tasks:
            contact = tasks.create_task(cluster.keep_contact())
            await server.serve(sockets=listeners)
            contact.cancel()
    finally:
        await cluster.close()
    return 0


def read_secret(path: str, cluster: ClientConfig) -> bytes:
    """Return the secret from which the access tokens of sandboxes are derived.

    Without a file, the secret is derived from the gateway's token. If the gateway has no token,
    everybody knows the secret. That does no harm, because then the gateway has no more permissions
    than everybody else.

    Args:
        path: File with the secret; empty if there is none.
        cluster: The gateway's own token.

    Raises:
        StartupError: A file cannot be read, or the secret is too short.
    """
    if not path:
        return hashlib.sha256(b"prism-gateway:" + cluster.token.encode()).digest()
    secret = _read_file(path, "--secret-file")
    if len(secret) < _SECRET_BYTES_MIN:
        raise StartupError(
            f"--secret-file: {path} has {len(secret)} bytes; use at least {_SECRET_BYTES_MIN}, "
            "such as the output of: openssl rand -hex 32"
        )
    return secret


def _read_file(path: str, flag: str) -> bytes:
    try:
        return Path(path).read_bytes().strip()
    except OSError as error:
        raise StartupError(f"{flag}: {path}: {error.strerror}") from None
