"""AccessServicer: who may manage which token."""

import asyncio
import hashlib
import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from prism.access.v1 import access_pb2 as pb

from prism_contract.errors import (
    InvalidArgumentError,
    NotFoundError,
    OutcomeUnknownError,
    PermissionDeniedError,
    UnauthenticatedError,
    WrongStateError,
)
from prism_control.api.access.service import AccessServicer
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.encoding.secret_keys import Keyring
from prism_control.state.commands import Command, RaiseVersion
from prism_control.state.model import SandboxState
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.regions import PutRegions, RegionAccess, RegionRow
from prism_control.state.results import Result
from prism_control.state.secrets import TICKET_KEY
from prism_control.state.tokens import PutToken, TokenRow
from prism_daemon_base import caller, tokens
from prism_daemon_base.caller import Caller, Role
from tests.rigs.leader import CALL, Leader

ANN = Caller("ann", Role.USER, "", token_id="tk-1", credential=tokens.credential("tk-1", b"1"))


class Tokens(Leader):
    """A leader with an operator's token, and a user's token in each of two projects."""

    def __init__(self) -> None:
        super().__init__()
        self.run(
            RaiseVersion(3),
            CreateProject("r", "evals", NO_QUOTA, 1),
            PutToken(TokenRow("tk-0", "root", Role.OPERATOR, "", b"0")),
            PutToken(
                TokenRow(
                    id="tk-1",
                    name="ann",
                    role=Role.USER,
                    project="",
                    digest=b"1",
                    create_ms=0,
                    expire_ms=self.now_ms + 60_000,
                )
            ),
            PutToken(TokenRow("tk-2", "evals/bob", Role.USER, "evals", b"2")),
        )
        self.service = AccessServicer(self.api, Mock(last_uses=Mock(times_s={})), Mock(), tuple)


@pytest.mark.parametrize(
    ("token", "error"), [("root", PermissionDeniedError), ("tk-2", NotFoundError)]
)
async def test_an_admin_cannot_touch_tokens_of_operators_and_other_projects(
    token: str, error: type[Exception]
) -> None:
    leader = Tokens()
    # The token of an operator has the same, empty project as this admin.
    caller.identity.set(Caller("admin", Role.ADMIN, ""))
    with pytest.raises(error):
        await leader.service.RotateToken(pb.RotateTokenRequest(token=token), CALL)
    with pytest.raises(error):
        await leader.service.RevokeToken(pb.RevokeTokenRequest(token=token), CALL)
    listed = await leader.service.ListTokens(pb.ListTokensRequest(), CALL)
    assert [each.name for each in listed.tokens] == ["ann"]


async def test_an_admin_cannot_create_a_token_with_more_rights() -> None:
    leader = Tokens()
    caller.identity.set(Caller("admin", Role.ADMIN, ""))
    for request in (
        pb.CreateTokenRequest(name="more", role=pb.ROLE_OPERATOR),
        pb.CreateTokenRequest(name="more", role=pb.ROLE_VIEWER, project="evals"),
    ):
        with pytest.raises(PermissionDeniedError):
            await leader.service.CreateToken(request, CALL)


async def test_a_rotated_token_still_expires_and_only_its_digest_is_stored() -> None:
    leader = Tokens()
    rotated = await leader.service.RotateToken(pb.RotateTokenRequest(token="ann"), CALL)
    row = leader.machine.tokens.rows["tk-1"]
    assert row.expire_ms
    assert row.digest == hashlib.sha256(rotated.secret.encode()).digest()


async def test_a_token_with_the_id_of_another_one_as_its_name_does_not_protect_it() -> None:
    leader = Tokens()
    leader.run(PutToken(TokenRow("tk-3", "evals/tk-2", Role.USER, "evals", b"3")))
    await leader.service.RevokeToken(pb.RevokeTokenRequest(token="tk-2"), CALL)
    assert list(leader.machine.tokens.rows) == ["tk-0", "tk-1", "tk-3"]


async def test_a_token_of_another_region_is_revoked_here_but_rotated_there() -> None:
    leader = Tokens()
    leader.run(
        PutRegions((RegionRow("west", "cl-w", ("w1:8008",), b"west", 5),)),
        RegionAccess("cl-w", (TokenRow("tk-w", "far", Role.USER, "", b"w"),)),
    )
    with pytest.raises(WrongStateError, match="use --region west"):
        await leader.service.RotateToken(pb.RotateTokenRequest(token="far"), CALL)
    await leader.service.RevokeToken(pb.RevokeTokenRequest(token="far"), CALL)
    assert leader.machine.tokens.with_digest(b"w") is None


async def test_a_logout_revokes_only_the_token_of_a_login() -> None:
    leader = Tokens()
    leader.run(PutToken(TokenRow("tk-3", "ann@example.org#1", Role.USER, "", b"3")))
    for token_id in ("tk-1", "tk-3"):
        caller.identity.set(Caller("ann", Role.USER, "", token_id=token_id))
        await leader.service.EndLogin(pb.EndLoginRequest(), CALL)
    assert list(leader.machine.tokens.rows) == ["tk-0", "tk-1", "tk-2"]


async def test_an_admin_can_give_a_project_500_tokens() -> None:
    leader = Tokens()
    rows = (TokenRow(f"tk-e{n}", f"evals/{n}", Role.USER, "evals", b"e%d" % n) for n in range(498))
    leader.run(*map(PutToken, rows))

    async def create(name: str, role: Role) -> None:
        caller.identity.set(Caller("me", role, "evals"))
        await leader.service.CreateToken(pb.CreateTokenRequest(name=name, role=pb.ROLE_ADMIN), CALL)

    await create("last", Role.ADMIN)
    with pytest.raises(WrongStateError, match="has 500 tokens already"):
        await create("more", Role.ADMIN)
    await create("more", Role.OPERATOR)


async def test_a_new_and_a_rotated_token_expire_after_their_ttl() -> None:
    service = Tokens().service
    for call, request in (
        (service.CreateToken, pb.CreateTokenRequest(name="ci", role=pb.ROLE_USER)),
        (service.RotateToken, pb.RotateTokenRequest(token="root")),
    ):
        request.ttl.nanos = 1  # as 0 ms, this would mean "never"
        with pytest.raises(InvalidArgumentError, match="ttl"):
            await call(request, CALL)
        request.ttl.seconds = 600
        token = (await call(request, CALL)).token
        assert token.expire_time.seconds == pytest.approx(time.time() + 600, abs=30)


async def test_a_name_that_two_projects_have_revokes_no_token() -> None:
    leader = Tokens()
    leader.run(
        CreateProject("r2", "web", NO_QUOTA, 1),
        PutToken(TokenRow("tk-3", "web/bob", Role.USER, "web", b"3")),
    )
    with pytest.raises(InvalidArgumentError, match="several tokens"):
        await leader.service.RevokeToken(pb.RevokeTokenRequest(token="bob"), CALL)


async def test_a_repeated_revocation_spares_the_token_of_that_name_in_another_project(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_control.calls.forward._RETRY_PAUSE_S", 0)
    leader = Tokens()
    leader.run(PutToken(TokenRow("tk-3", "bob", Role.USER, "", b"3")))

    def lose_answer(command: Command, _size: int) -> None:
        leader.run(command)
        raise OutcomeUnknownError("the leader has changed")

    api = replace(leader.api, submit=AsyncMock(side_effect=lose_answer))
    service = AccessServicer(api, Mock(), Mock(), tuple)
    await service.RevokeToken(pb.RevokeTokenRequest(token="bob"), CALL)
    assert list(leader.machine.tokens.rows) == ["tk-0", "tk-1", "tk-2"]
    # The client has lost the reply too, and its retry reaches a leader that lacks it.
    caller.first_attempt_s.set(caller.accept_retry_age("10"))
    with pytest.raises(WrongStateError, match="bob was not removed"):
        await service.RevokeToken(pb.RevokeTokenRequest(token="bob"), CALL)
    assert list(leader.machine.tokens.rows) == ["tk-0", "tk-1", "tk-2"]


async def test_an_admin_cannot_take_over_the_login_of_a_person() -> None:
    leader = Tokens()
    leader.run(PutToken(TokenRow("tk-3", "ann@example.org#1", Role.USER, "", b"3")))
    caller.identity.set(Caller("admin", Role.ADMIN, ""))
    with pytest.raises(WrongStateError, match="login"):
        await leader.service.RotateToken(pb.RotateTokenRequest(token="tk-3"), CALL)


async def test_concurrent_calls_do_not_exceed_the_tokens_of_a_project() -> None:
    leader = Tokens()
    rows = (TokenRow(f"tk-e{n}", f"evals/{n}", Role.USER, "evals", b"e%d" % n) for n in range(497))
    leader.run(*map(PutToken, rows))

    async def submit(command: Command, _size: int) -> Result:
        await asyncio.sleep(0)
        return leader.run_one(command)

    service = AccessServicer(replace(leader.api, submit=submit), Mock(), Mock(), tuple)
    caller.identity.set(Caller("admin", Role.ADMIN, "evals"))
    requests = (pb.CreateTokenRequest(name=f"new{n}", role=pb.ROLE_USER) for n in range(5))
    await asyncio.gather(
        *(service.CreateToken(it, CALL) for it in requests), return_exceptions=True
    )
    assert sum(row.project == "evals" for row in leader.machine.tokens.rows.values()) == 500


async def test_a_ticket_expires_with_its_token() -> None:
    leader = Tokens()
    leader.create_in_state(SandboxState.PENDING, "s1")
    caller.identity.set(ANN)
    request = pb.CreatePortTicketRequest(sandbox="s1", port=80)
    ticket = await leader.service.CreatePortTicket(request, CALL)
    assert ticket.expire_time.ToMilliseconds() == leader.machine.tokens.rows["tk-1"].expire_ms


async def test_the_key_for_tickets_is_encrypted_and_replaced_only_if_it_is_unreadable() -> None:
    leader = Tokens()
    leader.create_in_state(SandboxState.PENDING, "s1")
    caller.identity.set(ANN)
    keys = []
    for secrets_key in (b"a" * 32, b"a" * 32, b"b" * 32):
        cipher = SecretCipher(Keyring([secrets_key]))
        service = AccessServicer(replace(leader.api, cipher=cipher), Mock(), Mock(), tuple)
        await service.CreatePortTicket(pb.CreatePortTicketRequest(sandbox="s1", port=80), CALL)
        row = leader.machine.secret(TICKET_KEY)
        keys.append(cipher.ticket_key(row))
        assert keys[-1].decode() not in row.value
    assert keys[0] == keys[1] != keys[2]


async def test_the_old_secret_of_a_rotated_token_gets_no_ticket_of_the_new_one() -> None:
    leader = Tokens()
    leader.create_in_state(SandboxState.PENDING, "s1")
    await leader.service.RotateToken(pb.RotateTokenRequest(token="ann"), CALL)
    # A control node has checked the caller just before it has applied the rotation.
    caller.identity.set(ANN)
    request = pb.CreatePortTicketRequest(sandbox="s1", port=80)
    with pytest.raises(UnauthenticatedError, match="rotated"):
        await leader.service.CreatePortTicket(request, CALL)
