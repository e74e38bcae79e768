"""Tokens, tickets for ports, and logins with an identity provider."""

import base64
import hashlib

from prism.access.v1 import access_pb2 as pb
from prism.access.v1 import login_pb2

from prism_client.aio.connection import Connection
from prism_client.arguments import to_duration


async def get_caller(connection: Connection) -> pb.Caller:
    """Return the identity behind the connection's token."""
    return await connection.call(lambda stubs: stubs.access.GetCaller, pb.GetCallerRequest())


async def create_token(
    connection: Connection, name: str, role: str, ttl_s: float | None
) -> pb.CreateTokenResponse:
    """Create a token with a role such as "user". Without `ttl_s`, it never expires."""
    value = pb.Role.Value(f"ROLE_{role.upper()}")
    request = pb.CreateTokenRequest(name=name, role=value, ttl=to_duration(ttl_s))
    return await connection.call(lambda stubs: stubs.access.CreateToken, request)


async def list_tokens(connection: Connection, *, local_use_only: bool = False) -> list[pb.Token]:
    """Return the tokens. With `local_use_only`, other control nodes are not asked for last uses."""
    request = pb.ListTokensRequest(local_use_only=local_use_only)
    answer = await connection.call(lambda stubs: stubs.access.ListTokens, request)
    return list(answer.tokens)


async def rotate_token(
    connection: Connection, token: str, ttl_s: float | None
) -> pb.CreateTokenResponse:
    """Replace the secret of a token. Without `ttl_s`, it is valid as long as the old one was."""
    request = pb.RotateTokenRequest(token=token, ttl=to_duration(ttl_s))
    return await connection.call(lambda stubs: stubs.access.RotateToken, request)


async def revoke_token(connection: Connection, token: str) -> None:
    """Revoke the token with a name or an id."""
    # A retry needs the id: after the removal, the name can mean a token of another project.
    request = pb.RevokeTokenRequest(token=await _find_id(connection, token))
    await connection.call(lambda stubs: stubs.access.RevokeToken, request)


async def _find_id(connection: Connection, reference: str) -> str:
    """Return the id of the token that the cluster would choose for a name or an id.

    If there is none, or several, return the reference, so that the cluster explains its refusal.
    """
    tokens = await list_tokens(connection, local_use_only=True)
    if any(token.id == reference for token in tokens):
        return reference
    named = [token for token in tokens if token.name == reference]
    project = connection.config.project or "default"
    matches = [token for token in named if (token.project or "default") == project] or named
    return matches[0].id if len(matches) == 1 else reference


async def create_port_ticket(connection: Connection, sandbox: str, port: int, ttl_s: float) -> str:
    """Return a ticket with which a browser can use a port of a sandbox."""
    request = pb.CreatePortTicketRequest(sandbox=sandbox, port=port, ttl=to_duration(ttl_s))
    answer = await connection.call(lambda stubs: stubs.access.CreatePortTicket, request)
    return answer.ticket


async def get_login_provider(connection: Connection) -> login_pb2.LoginProvider:
    """Return the identity provider of the cluster; its name is empty if there is none."""
    request = login_pb2.GetLoginProviderRequest()
    return await connection.call(lambda stubs: stubs.logins.GetLoginProvider, request)


async def start_login(
    connection: Connection, redirect_uri: str = "", state: str = "", verifier: str = ""
) -> login_pb2.StartLoginResponse:
    """Start a login in a browser, with a PKCE verifier; or, without arguments, a device login."""
    request = login_pb2.StartLoginRequest(redirect_uri=redirect_uri, state=state)
    if verifier:
        digest = hashlib.sha256(verifier.encode()).digest()
        request.code_challenge = base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
    return await connection.call(lambda stubs: stubs.logins.StartLogin, request)


async def finish_login(
    connection: Connection, request: login_pb2.FinishLoginRequest
) -> login_pb2.FinishLoginResponse:
    """Exchange a code or a refresh token of the identity provider for a token."""
    return await connection.call(lambda stubs: stubs.logins.FinishLogin, request)


async def end_login(connection: Connection) -> None:
    """Revoke the connection's token, if it comes from the identity provider."""
    await connection.call(lambda stubs: stubs.access.EndLogin, pb.EndLoginRequest())
