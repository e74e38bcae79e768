"""LoginService: exchanges a login at the identity provider for a token."""

import base64
import hashlib
import logging
import re
import ssl
import time
from dataclasses import replace
from typing import Any, Final

from prism.access.v1 import login_pb2 as pb
from prism.access.v1 import login_pb2_grpc

from prism_contract.errors import (
    IdentityProviderError,
    InvalidArgumentError,
    NotServedError,
    WrongStateError,
)
from prism_contract.names import DEFAULT_PROJECT, generate_id
from prism_control.api.access.service import new_token, to_proto
from prism_control.api.login.config import LoginConfigFile
from prism_control.api.login.person import Person, identify
from prism_control.api.login.provider import PendingError, Provider
from prism_control.calls.context import ApiContext, commit
from prism_control.calls.forward import Context
from prism_control.state.tokens import LOGIN_MARK, PutToken, RemoveToken

logger = logging.getLogger(__name__)


#: Characters of each text in a request. A longer one is refused.
_TEXT_LENGTH_MAX: Final = 16 * 1024
_VERIFIER: Final = re.compile(r"[A-Za-z0-9._~-]{43,128}")
_CHALLENGE: Final = re.compile(r"[A-Za-z0-9_-]{43}")
_HTTP_URL: Final = re.compile(r"https?://[^\s#]{1,2000}")
#: Maximum devices and browsers in which one person is logged in. Each has a row in the replicated
#: state.
_LOGINS_MAX: Final = 10
#: Maximum number of old tokens that one login removes.
_REMOVED_MAX: Final = 100
#: Default polling interval of a device login (RFC 8628, section 3.2).
_INTERVAL_S: Final = 5


class LoginServicer(login_pb2_grpc.LoginServiceServicer):
    """Implements LoginService on a control node.

    Args:
        api: The replicated state and the leader.
        config: The identity provider; None if there is none.
    """

    def __init__(self, api: ApiContext, config: LoginConfigFile | None) -> None:
        self._api = api
        self._config = config
        self._provider: Provider | None = None

    def has_roles_in(self, project: str) -> bool:
        """Return whether people can get a role in a project by a login."""
        return self._config is not None and project in self._config.current().projects

    async def GetLoginProvider(
        self, request: pb.GetLoginProviderRequest, context: Context
    ) -> pb.LoginProvider:
        """Return the name of the identity provider; empty if nobody can log in there."""
        if self._config is None or not self._api.machine().tokens.required:
            return pb.LoginProvider()
        config = self._config.current()
        return pb.LoginProvider(name=config.name, loopback_uri=config.loopback_uri)

    async def StartLogin(
        self, request: pb.StartLoginRequest, context: Context
    ) -> pb.StartLoginResponse:
        """Return the page on which the person logs in."""
        provider = self._find_provider()
        if request.redirect_uri:
            _check(request.redirect_uri, _HTTP_URL, "redirect_uri")
            _check(request.code_challenge, _CHALLENGE, "code_challenge")
            _check_text(request.state, "state")
            url = await provider.make_url(
                request.redirect_uri, request.state, request.code_challenge
            )
            return pb.StartLoginResponse(url=url)
        started = await provider.start_device_login()
        response = pb.StartLoginResponse(
            url=str(started.get("verification_uri_complete") or started["verification_uri"]),
            user_code=started["user_code"],
            device_code=started["device_code"],
        )
        response.interval.seconds = _seconds(started.get("interval"), _INTERVAL_S)
        response.valid.seconds = _seconds(started.get("expires_in"), 600)
        return response

    async def FinishLogin(
        self, request: pb.FinishLoginRequest, context: Context
    ) -> pb.FinishLoginResponse:
        """Create a token for a person who has logged in."""
        _check_proof(request)
        if len(request.project) > _TEXT_LENGTH_MAX:
            raise InvalidArgumentError("project: is too long", field="project")
        return await self._api.forwarder.call(request, context, self._finish)

    async def _finish(
        self, request: pb.FinishLoginRequest, left_s: float
    ) -> pb.FinishLoginResponse:
        provider = self._find_provider()
        try:
            claims, refresh_token = await _redeem(provider, request)
        except PendingError as pending:
            response = pb.FinishLoginResponse(slow_down=pending.slow_down)
            response.retry_delay.seconds = _INTERVAL_S * (2 if pending.slow_down else 1)
            return response
        machine = self._api.machine()
        person = identify(provider.config, claims)
        roles = {name: role for name, role in person.roles.items() if machine.has_project(name)}
        person = replace(person, roles=roles)
        session_s = 60 * provider.config.session_minutes
        response = await self._create_token(person, request.project, session_s)
        response.refresh_token = refresh_token
        # The name can change and be given to another person. The subject never does.
        logger.info("%s has logged in (subject %s)", response.token.name, claims["sub"])
        return response

    async def _create_token(
        self, person: Person, project: str, session_s: int
    ) -> pb.FinishLoginResponse:
        role, project = person.choose(project)
        await self._remove_old_tokens(person.name)
        key = generate_id("tk")
        name = f"{person.name}{LOGIN_MARK}{key[-8:]}"
        project_id = self._api.machine().project_id(project)
        row, secret = new_token(key, name, role, project, project_id, session_s * 1000)
        await commit(self._api, PutToken(row), 300)
        others = sorted(each or DEFAULT_PROJECT for each in person.roles if each != project)
        return pb.FinishLoginResponse(
            token=to_proto(row, 0.0),
            secret=secret,
            other_projects=[] if person.is_operator else others,
        )

    async def _remove_old_tokens(self, person: str) -> None:
        """Remove the expired tokens of all logins, and a person's oldest tokens above the limit."""
        now_ms = time.time_ns() // 1_000_000
        logins = [row for row in self._api.machine().tokens.rows.values() if row.is_login]
        to_remove = [row for row in logins if row.expire_ms <= now_ms]
        active = [row for row in logins if row.expire_ms > now_ms and row.holder == person]
        active.sort(key=lambda row: row.create_ms)
        to_remove += active[: max(0, len(active) - _LOGINS_MAX + 1)]
        if to_remove:
            await self._api.submit_all(
                [(RemoveToken(row.id), 50) for row in to_remove[-_REMOVED_MAX:]]
            )

    def _find_provider(self) -> Provider:
        """Return the identity provider, as the file describes it now.

        Raises:
            NotServedError: There is none.
            WrongStateError: The cluster needs no tokens.
            IdentityProviderError: The provider's CA file cannot be read.
        """
        if self._config is None:
            raise NotServedError("a login without a token (see `prismd --login-config`)")
        if not self._api.machine().tokens.required:
            raise WrongStateError(
                "this cluster needs no tokens yet; to create the first: "
                "prismctl token create NAME --role operator"
            )
        config = self._config.current()
        if self._provider is None or self._provider.config is not config:
            try:
                self._provider = Provider(config)
            except (OSError, ssl.SSLError) as error:
                raise IdentityProviderError(f"{config.ca_file}: {error.strerror}") from None
        return self._provider


async def _redeem(provider: Provider, request: pb.FinishLoginRequest) -> tuple[dict[str, Any], str]:
    if request.HasField("device_code"):
        return await provider.redeem_device_code(request.device_code)
    if request.HasField("refresh_token"):
        return await provider.refresh(request.refresh_token)
    proof = request.authorization
    digest = hashlib.sha256(proof.code_verifier.encode()).digest()
    challenge = base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
    return await provider.redeem_code(
        proof.code, proof.code_verifier, proof.redirect_uri, nonce=challenge
    )


def _check_proof(request: pb.FinishLoginRequest) -> None:
    """Raise InvalidArgumentError if a request has no valid proof of a login."""
    kind = request.WhichOneof("proof")
    if kind is None:
        raise InvalidArgumentError("proof: is missing", field="proof")
    if kind == "authorization":
        _check_text(request.authorization.code, "authorization.code")
        _check(request.authorization.code_verifier, _VERIFIER, "authorization.code_verifier")
        _check(request.authorization.redirect_uri, _HTTP_URL, "authorization.redirect_uri")
    else:
        _check_text(getattr(request, kind), kind)


def _check(text: str, pattern: re.Pattern[str], field: str) -> None:
    if not pattern.fullmatch(text):
        raise InvalidArgumentError(f"{field}: is not valid", field=field)


def _check_text(text: str, field: str) -> None:
    if not 0 < len(text) <= _TEXT_LENGTH_MAX or not text.isprintable():
        raise InvalidArgumentError(
            f"{field}: must have 1 to {_TEXT_LENGTH_MAX} characters", field=field
        )


def _seconds(value: object, default: int) -> int:
    """Return a number of seconds that the provider has sent."""
    return value if type(value) is int and 0 < value <= 86_400 else default
