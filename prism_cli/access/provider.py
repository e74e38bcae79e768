"""Logs a person in at the identity provider, in a browser or with a code for another device."""

import queue
import secrets
import socket
import threading
import time
import webbrowser
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final
from urllib.parse import parse_qs, urlsplit

from prism.access.v1 import login_pb2 as pb

from prism_cli.terminal.errors import CliError, print_text
from prism_client.aio.operations.access import finish_login, start_login
from prism_client.sync.client import Client
from prism_contract.addresses import Address

#: How long a person may take to log in.
_WAIT_S: Final = 300.0
#: Browsers open connections in advance, and send nothing on them.
_REQUEST_TIMEOUT_S: Final = 5.0
_PAGE: Final = """<!doctype html><meta charset="utf-8"><title>Prism</title>
<p style="font: 1.1em sans-serif; margin: 4em">Close this window, and continue in the terminal.
"""


class _Server(ThreadingHTTPServer):
    """Receives the browser's redirect after the login, on loopback (RFC 8252, section 7.3)."""

    daemon_threads = True

    def __init__(self, address: tuple[str, int], path: str, state: str) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, _Handler)
        self.path = path
        self.state = state
        self.answers: queue.Queue[dict[str, str]] = queue.Queue()


class _Handler(BaseHTTPRequestHandler):
    """Accepts only the callback of this login: other pages do not know its `state` parameter."""

    timeout = _REQUEST_TIMEOUT_S
    server: _Server

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        fields = {name: values[0] for name, values in parse_qs(url.query).items()}
        is_callback = url.path == self.server.path and secrets.compare_digest(
            fields.get("state", "").encode(), self.server.state.encode()
        )
        body = _PAGE.encode() if is_callback else b""
        self.send_response(200 if is_callback else 404)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Referrer-Policy", "no-referrer")
        self.end_headers()
        self.wfile.write(body)
        if is_callback:
            self.server.answers.put(fields)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log, which would clutter the output of the command."""


def log_in_with_browser(
    client: Client, provider: pb.LoginProvider, project: str
) -> pb.FinishLoginResponse:
    """Open the provider's page, and return the token after the login.

    Raises:
        CliError: The person has not logged in.
    """
    verifier = secrets.token_urlsafe(48)
    state = secrets.token_urlsafe(24)
    loopback = urlsplit(provider.loopback_uri)
    host = loopback.hostname or "127.0.0.1"
    path = loopback.path or "/"
    listen_host = host if host != "localhost" and Address(host, 0).is_loopback else "127.0.0.1"
    try:
        server = _Server((listen_host, loopback.port or 0), path, state)
    except OSError as error:
        raise CliError(f"cannot listen on {loopback.netloc}: {error.strerror}") from None
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        redirect_uri = f"http://{Address(host, server.server_port)}{path}"
        started = client.run(start_login, redirect_uri, state, verifier)
        print_text(f"Log in with {provider.name} in your browser:\n{started.url}\n")
        webbrowser.open(started.url)
        try:
            answer = server.answers.get(timeout=_WAIT_S)
        except queue.Empty:
            raise CliError(f"no login within {_WAIT_S:.0f} s") from None
        finally:
            server.shutdown()
    if "code" not in answer:
        reason = answer.get("error_description") or answer.get("error") or "no reason"
        raise CliError(f"{provider.name} refuses the login: {reason}")
    proof = pb.AuthorizationCode(
        code=answer["code"], code_verifier=verifier, redirect_uri=redirect_uri
    )
    return client.run(finish_login, pb.FinishLoginRequest(authorization=proof, project=project))


def log_in_with_code(client: Client, project: str) -> pb.FinishLoginResponse:
    """Show a code that the person enters on another device, and return the token after that.

    Raises:
        CliError: The code has expired.
    """
    started = client.run(start_login)
    print_text(f"Open {started.url}\nand enter the code {started.user_code}\n")
    request = pb.FinishLoginRequest(device_code=started.device_code, project=project)
    deadline_s = time.monotonic() + started.valid.seconds
    delay_s = started.interval.seconds
    while time.monotonic() + delay_s < deadline_s:
        time.sleep(delay_s)
        finished = client.run(finish_login, request)
        if finished.HasField("token"):
            return finished
        delay_s = max(delay_s, finished.retry_delay.seconds)
    raise CliError("the code has expired: run `prismctl login` again")
