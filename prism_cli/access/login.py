"""The commands `prismctl login`, `logout` and `whoami`."""

import sys
from dataclasses import replace
from typing import Annotated, Literal

import typer
from prism.access.v1 import access_pb2, login_pb2

from prism_cli.calls import run_once
from prism_cli.command import command
from prism_cli.settings import Settings
from prism_cli.terminal.errors import CliError, print_text
from prism_cli.terminal.local import has_desktop
from prism_cli.terminal.output import Column, format_time, write_one, write_unless_table
from prism_client.aio.operations.access import end_login, get_caller, get_login_provider
from prism_client.config import ClientConfig, load_config, store_default_api
from prism_client.credentials import Renewal, find_token, redirect_path, store_token
from prism_client.enums import enum_name
from prism_client.failures import NOT_CONNECTED
from prism_client.sync.client import Client
from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.text_files import read_stream
from prism_contract.tokens import FINGERPRINT, split_token, with_fingerprint

#: Limit for a token on standard input. No real token is this long.
_TOKEN_CHARACTERS_MAX = 4096
#: Timeout of the revocation in `prismctl logout`. It is short, since the cluster may be gone.
_REVOKE_TIMEOUT_S = 5.0
#: The same for the connection to the cluster.
_REVOKE_CONNECT_TIMEOUT_S = 1.0


LoginMethod = Literal["browser", "code", "token"]


@command(
    "login",
    examples=[
        "prismctl login",
        "prismctl login --with code --api node1:8008 --fingerprint 5f0c… --default",
        "prismctl login --api node1:8008,node2:8008 < token-file",
    ],
)
def login(
    settings: Settings,
    way: Annotated[
        LoginMethod | None,
        typer.Option(
            "--with",
            help="browser opens the page of your identity provider; code shows a code to enter "
            "on another device; token reads a token from standard input.  [default: browser; "
            "code without a desktop; token if the cluster has no identity provider, or if "
            "standard input is not a terminal]",
        ),
    ] = None,
    fingerprint: Annotated[
        str,
        typer.Option(
            "--fingerprint",
            metavar="HEX",
            help="Fingerprint of the cluster's certificate authority, as `prismctl whoami` shows "
            "it. For a login with an identity provider, or with a token of another region.",
        ),
    ] = "",
    is_default: Annotated[
        bool, typer.Option("--default", help="Use this cluster from now on, also without --api.")
    ] = False,
) -> None:
    """Log in with your identity provider or a token, and store the result for this cluster.

    The token is stored in ~/.config/prism/credentials.json, for the addresses in --api, PRISM_API
    or the context file. It is not sent to other addresses.
    """
    fingerprint = fingerprint.lower()
    if fingerprint and not FINGERPRINT.fullmatch(fingerprint):
        raise InvalidArgumentError("--fingerprint: must be 32 hexadecimal digits")
    if way is None and not sys.stdin.isatty():
        way = "token"
    # The config of an earlier login, or of a cluster on this machine, may have the fingerprint.
    stored_config = load_config(settings.api)
    config = replace(
        settings.client_config(""), fingerprint=fingerprint or stored_config.fingerprint
    )
    if way == "token" or not _try_provider(settings, config, way):
        _log_in_with_token(settings, fingerprint)
    if is_default:
        store_default_api(config.addresses)


def _try_provider(settings: Settings, config: ClientConfig, way: LoginMethod | None) -> bool:
    """Log in with the identity provider. Return False if there is none."""
    with Client(config) as client:
        try:
            provider = client.run(get_login_provider)
        except PrismError as error:
            if way is None and error.reason == NOT_CONNECTED and not config.uses_tls:
                # The cluster may use TLS. The token will identify its certificate authority.
                return False
            raise
        if provider.name:
            _log_in_with_provider(settings, client, provider, way)
        elif way is not None:
            raise CliError(
                "this cluster has no identity provider: get a token from an operator, and run "
                "prismctl login --with token"
            )
    return bool(provider.name)


@command("logout", examples=["prismctl logout"])
def logout(settings: Settings) -> None:
    """Remove the stored token for this cluster.

    A token from your identity provider is also revoked. Other tokens stay valid, because programs
    may use them. To revoke one: prismctl token revoke
    """
    config = settings.client_config("")
    token = find_token(config.addresses)
    store_token(config.addresses, "")
    redirect_path().unlink(missing_ok=True)
    if token:
        _end_login(replace(config, token=token, fingerprint=split_token(token)[1]))
    result = {"addresses": list(config.addresses), "had_token": bool(token)}
    write_unless_table(settings.format, result, ",".join(config.addresses))


@command("whoami", examples=["prismctl whoami", "prismctl whoami -o name"])
def whoami(settings: Settings) -> None:
    """Show who you are for this cluster, your role, and how long your token is valid."""
    me = run_once(settings, get_caller)
    columns = (
        Column("Name", lambda caller: caller.name or "(anybody: the cluster needs no tokens)"),
        Column("Role", lambda caller: _role_name(caller.role)),
        Column("Project", lambda caller: caller.project or "default"),
        Column("Expires", lambda caller: format_time(caller.expire_time)),
        Column("Fingerprint", lambda _: settings.client_config().fingerprint or "-"),
    )
    write_one(settings.format, me, me.name, columns)


def _end_login(config: ClientConfig) -> None:
    """Revoke the token of a login, if the cluster can be reached and still knows it."""
    # The token may be for another project than the chosen one, and the region may be unreachable.
    config = replace(
        config,
        project="",
        region="",
        timeout_s=_REVOKE_TIMEOUT_S,
        connect_timeout_s=_REVOKE_CONNECT_TIMEOUT_S,
    )
    try:
        with Client(config) as client:
            client.run(end_login)
    except PrismError as error:
        if error.reason != "UNAUTHENTICATED":
            print_text(f"Warning: the token is removed here, but may still be valid: {error}\n")


def _log_in_with_provider(
    settings: Settings, client: Client, provider: login_pb2.LoginProvider, way: LoginMethod | None
) -> None:
    from prism_cli.access.provider import log_in_with_browser, log_in_with_code

    config = client.connection.config
    if way == "browser" or (way is None and has_desktop()):
        response = log_in_with_browser(client, provider, config.project)
    else:
        response = log_in_with_code(client, config.project)
    token = response.token
    renewal = (
        Renewal(token.expire_time.seconds, response.refresh_token, token.project)
        if response.refresh_token
        else None
    )
    store_token(config.addresses, response.secret, renewal)
    _print_login_result(settings, token)
    if response.other_projects:
        print_text(
            f"Your other projects: {', '.join(response.other_projects)}. To use one: "
            f"prismctl login --project {response.other_projects[0]}\n"
        )


def _log_in_with_token(settings: Settings, fingerprint: str) -> None:
    if sys.stdin.isatty():
        text = typer.prompt("Token", hide_input=True, err=True)
    else:
        text = read_stream(sys.stdin.buffer, "standard input", bytes_max=_TOKEN_CHARACTERS_MAX)
    if not text.strip():
        raise InvalidArgumentError("no token: write it to standard input")
    config = settings.client_config(with_fingerprint(text.strip(), fingerprint))
    with Client(config) as client:
        me = client.run(get_caller)
    if not me.tokens_required:
        raise CliError(
            "this cluster needs no tokens yet; to create the first: "
            "prismctl token create NAME --role operator"
        )
    store_token(config.addresses, config.token)
    _print_login_result(settings, me)


def _print_login_result(settings: Settings, me: access_pb2.Token | access_pb2.Caller) -> None:
    name = me.name.partition("#")[0]
    where = f" of project {me.project}" if me.project else ""
    print_text(f"Logged in as {name}, {_role_name(me.role)}{where}.\n")
    role = enum_name(access_pb2.Role.DESCRIPTOR, me.role)
    write_unless_table(settings.format, {"name": name, "role": role, "project": me.project}, name)


def _role_name(role: int) -> str:
    return enum_name(access_pb2.Role.DESCRIPTOR, role).lower()
