"""`prismctl console`: opens the web console."""

import sys
import webbrowser
from contextlib import suppress
from html import escape
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode, urlsplit

from prism_cli.command import command
from prism_cli.settings import Format, Settings
from prism_cli.terminal.local import has_desktop
from prism_cli.terminal.output import write_change
from prism_client.atomic_files import write_atomically
from prism_contract.errors import InvalidArgumentError
from prism_contract.regions import HERE, is_region_pattern

#: Time for the gateway to answer.
_TIMEOUT_S: Final = 5.0
#: The rest of a longer answer of the gateway is not read.
_ANSWER_BYTES_MAX: Final = 64 * 1024


@command(
    "console",
    examples=[
        "prismctl console",
        "PRISM_GATEWAY=https://sandboxes.example.org prismctl console",
    ],
)
def console(settings: Settings) -> None:
    """Print a link to the web console, and open it if this machine has a desktop.

    The link signs you in with your token, so treat it like the token. The console is part of
    the gateway, whose URL is in PRISM_GATEWAY.
    """
    config = settings.client_config()
    check_gateway(config.gateway)
    link = make_link(config.gateway, config.token, config.project, config.region)
    write_change(settings.format, {"url": link}, link)
    if settings.format is Format.TABLE and sys.stdout.isatty() and has_desktop():
        webbrowser.open(_write_redirect(link).as_uri())


def make_link(gateway: str, token: str, project: str = "", region: str = "") -> str:
    """Return the URL of the console, which then shows a project in a region.

    Browsers do not send the fragment after the `#`, so the token appears in no server log.
    """
    page = _page_of(gateway)
    shown = {
        "project": project,
        "region": "" if is_region_pattern(region) or region == HERE else region,
    }
    query = urlencode({key: value for key, value in shown.items() if value})
    if not token:
        return f"{page}#/?{query}" if query else page
    return f"{page}#token={quote(token)}" + (query and f"&{query}")


def check_gateway(gateway: str) -> None:
    """Check that a Prism gateway responds, so that no other program gets a link with a token.

    Raises:
        CliError: No gateway responds; the message says what to do.
    """
    import ssl
    import urllib.error
    import urllib.request
    from http.client import HTTPException

    from prism_cli.terminal.errors import CliError

    page = _page_of(gateway)
    advice = "start one with `prism-gateway`, or set PRISM_GATEWAY to the URL of yours"
    # Browsers use no proxy for this machine either.
    is_local = urlsplit(page).hostname in ("localhost", "127.0.0.1", "::1")
    proxies = urllib.request.ProxyHandler({} if is_local else None)
    try:
        try:
            opened = urllib.request.build_opener(proxies).open(f"{page}session", timeout=_TIMEOUT_S)
        except urllib.error.HTTPError as refusal:
            # The gateway explains what is wrong, such as a cluster without a leader.
            opened = refusal
        with opened as answer:
            body = answer.read(_ANSWER_BYTES_MAX)
    except (OSError, HTTPException, ValueError) as error:
        reason = getattr(error, "reason", error)
        if isinstance(reason, ssl.SSLCertVerificationError):
            # The browser will ask the user whether to trust the certificate.
            return
        raise CliError(f"no gateway answers at {page} ({reason}): {advice}") from None
    if b'"tokensRequired"' not in body and b"google.rpc.ErrorInfo" not in body:
        raise CliError(f"{page} is not a gateway of Prism: {advice}")


def _page_of(gateway: str) -> str:
    if gateway.startswith(("http://", "https://")):
        with suppress(ValueError):
            parts = urlsplit(gateway)
            return f"{parts.scheme}://{parts.netloc}/"
    raise InvalidArgumentError(
        f"PRISM_GATEWAY: {gateway} is not a URL, such as http://localhost:8080"
    )


def _write_redirect(link: str) -> Path:
    """Write an HTML file that redirects to a link, and return its path.

    If the link were an argument of the browser's process, other users of this machine could read
    the token. `prismctl logout` removes the file.
    """
    from prism_client.credentials import redirect_path

    path = redirect_path()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with write_atomically(path) as file:
        file.write(f'<meta http-equiv="refresh" content="0; url={escape(link)}">'.encode())
    return path
