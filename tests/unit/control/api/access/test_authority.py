"""Authority: who makes a call, from its metadata and the replicated tokens."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prometheus_client import CollectorRegistry

from prism_contract.errors import (
    NoLeaderError,
    PermissionDeniedError,
    StoppingError,
    UnauthenticatedError,
)
from prism_control.api.access import authority, rules
from prism_control.api.access.authority import Authority
from prism_control.api.access.wrong_tokens import AuthFailureLimiter
from prism_control.metrics import AccessMetrics
from prism_control.state.tokens import PutToken, RemoveToken, TokenRow, TokenTable
from prism_daemon_base import caller, tickets, tokens
from prism_daemon_base.caller import Caller, Role

FORWARD_PORT = "/prism.sandbox.v1.SandboxService/ForwardPort"
LIST = "/prism.sandbox.v1.SandboxService/ListSandboxes"
SANDBOX = f"sb-{'0' * 20}"

CALL = Mock(peer=lambda: "ipv4:10.0.0.1:5", auth_context=dict)


class Bench:
    """An authority with a table of tokens."""

    def __init__(self, directory: Path) -> None:
        self.table = TokenTable()
        self.confirm = AsyncMock(side_effect=self._catch_up)
        self.sleep = AsyncMock()
        #: Tokens that other control nodes have created, and this one does not know yet.
        self.missing: list[TokenRow] = []
        wrong_tokens = AuthFailureLimiter(
            AccessMetrics(CollectorRegistry()), lambda: 0.0, self.sleep
        )
        self.authority = Authority(
            lambda: self.table, self.confirm, directory, lambda: b"key", wrong_tokens
        )

    def _catch_up(self) -> None:
        while self.missing:
            self.table.put(PutToken(self.missing.pop()), 0)

    def add(self, name: str, role: Role = Role.OPERATOR) -> str:
        secret = tokens.create_token()
        row = TokenRow(
            id=f"id-{name}",
            name=name,
            role=role,
            project="",
            digest=tokens.digest(secret),
            create_ms=0,
            expire_ms=0,
        )
        self.table.put(PutToken(row), int(time.time() * 1000))
        return secret

    async def identify(self, secret: str, method: str = LIST, call: Any = CALL) -> Caller:
        caller.metadata.set([tokens.to_metadata(secret)])
        return await self.authority.identify(method, call)


async def test_token_that_another_control_node_has_just_created_is_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authority, "TRUST_S", 3600)
    bench = Bench(tmp_path)
    root = bench.add("root")
    assert (await bench.identify(root)).name == "root"
    secret = tokens.create_token()
    bench.missing.append(
        TokenRow(
            id="id-ci",
            name="ci",
            role=Role.USER,
            project="",
            digest=tokens.digest(secret),
            create_ms=0,
            expire_ms=0,
        )
    )
    assert (await bench.identify(secret)).name == "ci"
    # A misspelled token costs no message between control nodes.
    bench.missing.append(
        TokenRow(
            id="id-x",
            name="x",
            role=Role.USER,
            project="",
            digest=tokens.digest("prism_x"),
            create_ms=0,
            expire_ms=0,
        )
    )
    with pytest.raises(UnauthenticatedError, match="checksum"):
        await bench.identify("prism_x")
    assert bench.missing


async def test_address_with_many_wrong_tokens_is_answered_late_but_valid_ones_are_not(
    tmp_path: Path,
) -> None:
    bench = Bench(tmp_path)
    secret = bench.add("root")
    for _ in range(101):
        with pytest.raises(UnauthenticatedError, match="unknown or was revoked") as caught:
            await bench.identify(tokens.create_token())
    assert caught.value.reason == "TOO_MANY_WRONG_TOKENS"
    assert (await bench.identify(secret)).name == "root"
    bench.sleep.assert_awaited_once()


async def test_all_calls_end_with_their_token_also_if_no_leader_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authority, "_CONFIRM_TIMEOUT_S", 3600)
    bench = Bench(tmp_path)
    secret = bench.add("root")
    bench.add("other")
    ended: asyncio.Queue[str] = asyncio.Queue()
    for method in rules.ROLES:
        call = Mock(peer=lambda: "ipv4:10.0.0.1:5", fail=lambda *_, m=method: ended.put_nowait(m))
        await bench.identify(secret, method=method, call=call)
    waits = asyncio.Event()

    async def wait_for_leader() -> None:
        waits.set()
        await asyncio.Event().wait()

    bench.confirm.side_effect = wait_for_leader
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(bench.authority.run())
        await waits.wait()
        bench.table.remove(RemoveToken("id-root"))
        assert {await ended.get() for _ in rules.ROLES} == rules.ROLES.keys()
        running.cancel()


async def test_a_call_that_rotates_its_own_token_has_time_to_answer(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    call = Mock(peer=lambda: "ipv4:10.0.0.1:5")
    await bench.identify(bench.add("root"), call=call)
    bench.add("root")
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(bench.authority.run())
        await asyncio.sleep(0)  # it has made its first check
        running.cancel()
    call.fail.assert_not_called()


async def test_last_uses_outlast_a_restart_and_a_damaged_file_does_no_harm(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    await bench.identify(bench.add("root"))
    await bench.identify(bench.add("removed", Role.USER))
    bench.table.remove(RemoveToken("id-removed"))
    uses = bench.authority.last_uses
    uses.forget_removed(bench.table)
    async with asyncio.TaskGroup() as tasks:
        saving = tasks.create_task(uses.save_periodically())
        await asyncio.sleep(0)  # it has begun
        saving.cancel()
    assert uses.times_s.keys() == {"id-root"}
    assert Bench(tmp_path).authority.last_uses.times_s == uses.times_s
    for damaged in (b'{"id-root": "never"', b'{"id-\xff": 1}'):
        (tmp_path / "token-uses").write_bytes(damaged)
        assert Bench(tmp_path).authority.last_uses.times_s == {}


async def test_last_uses_stay_while_a_restarted_node_catches_up(tmp_path: Path) -> None:
    (tmp_path / "token-uses").write_bytes(b'{"id-later": 1}')
    bench = Bench(tmp_path)
    bench.add("root")
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(bench.authority.run())
        await asyncio.sleep(0)  # it has made its first check
        running.cancel()
    assert bench.authority.last_uses.times_s == {"id-later": 1}


async def test_tickets_need_more_than_the_digest_of_a_token(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.add("root")
    digest = tokens.digest(tokens.create_token())
    bench.table.put(
        PutToken(
            TokenRow(
                id="tk-1",
                name="ci",
                role=Role.USER,
                project="",
                digest=digest,
                create_ms=0,
                expire_ms=0,
            )
        ),
        0,
    )
    ticket = tickets.Ticket(f"sb-{'0' * 20}", 80, int(time.time()) + 60, "tk-1")
    with pytest.raises(PermissionDeniedError, match="a ticket only opens a port"):
        await bench.identify(ticket.sign(digest, b"key"))
    with pytest.raises(UnauthenticatedError):
        await bench.identify(ticket.sign(digest, b""))


async def test_stopping_member_is_not_asked_without_a_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authority, "_CONFIRM_TIMEOUT_S", 0.5)
    bench = Bench(tmp_path)
    secret = bench.add("root")
    bench.confirm.side_effect = StoppingError("this member is stopping")
    with pytest.raises(NoLeaderError):
        await bench.identify(secret)
    assert bench.confirm.await_count <= 2


class Clocks:
    """Both clocks of the authority. A test can put them forward."""

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def time(self) -> float:
        return time.time() + self.ahead_s

    def monotonic(self) -> float:
        return time.monotonic() + self.ahead_s


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    monkeypatch.setattr(authority, "time", made := Clocks())
    return made


def ticket_for(secret: str, valid_s: int) -> str:
    ticket = tickets.Ticket(SANDBOX, 80, int(time.time()) + valid_s, "tk-1")
    return ticket.sign(tokens.digest(secret), b"key")


@pytest.mark.parametrize(
    ("token_s", "ticket_s"),
    [(600, 0), (600, 9000), (9000, 600)],
    ids=["token", "token of a ticket", "ticket"],
)
async def test_open_and_new_calls_end_when_the_time_is_over(
    tmp_path: Path, clocks: Clocks, token_s: int, ticket_s: int
) -> None:
    bench = Bench(tmp_path)
    secret = tokens.create_token()
    expire_ms = int(time.time() + token_s) * 1000
    row = TokenRow(
        id="tk-1",
        name="ci",
        role=Role.OPERATOR,
        project="",
        digest=tokens.digest(secret),
        create_ms=0,
        expire_ms=expire_ms,
    )
    bench.table.put(PutToken(row), 0)
    proof = ticket_for(secret, ticket_s) if ticket_s else secret
    call = Mock(peer=CALL.peer)
    await bench.identify(proof, FORWARD_PORT, call)
    for clocks.ahead_s in (300, 600):
        call.fail.assert_not_called()
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(bench.authority.run())
            await asyncio.sleep(0)  # it has made its first check
            running.cancel()
    call.fail.assert_called_once()
    with pytest.raises(UnauthenticatedError):
        await bench.identify(proof, FORWARD_PORT)


async def test_a_ticket_opens_one_port_until_its_token_is_rotated(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    secret = tokens.create_token()
    bench.table.put(PutToken(TokenRow("tk-1", "ci", Role.OPERATOR, "", tokens.digest(secret))), 0)
    ticket = ticket_for(secret, 600)
    holder = await bench.identify(ticket, FORWARD_PORT)
    holder.check_port(SANDBOX, 80)
    for other in ((SANDBOX, 81), (f"sb-{'1' * 20}", 80)):
        with pytest.raises(PermissionDeniedError, match="another port"):
            holder.check_port(*other)
    with pytest.raises(UnauthenticatedError):
        await bench.identify(ticket.replace(".80.", ".81."), FORWARD_PORT)
    bench.table.put(PutToken(TokenRow("tk-1", "ci", Role.OPERATOR, "", b"new"), rotate=True), 0)
    with pytest.raises(UnauthenticatedError):
        await bench.identify(ticket, FORWARD_PORT)


async def test_a_revocation_on_another_control_node_counts_after_a_second(
    tmp_path: Path, clocks: Clocks
) -> None:
    bench = Bench(tmp_path)
    secret = bench.add("root")
    await bench.identify(secret)
    bench.confirm.side_effect = lambda: bench.table.remove(RemoveToken("id-root"))
    clocks.ahead_s = 1
    with pytest.raises(UnauthenticatedError, match="revoked"):
        await bench.identify(secret)


async def test_a_leader_that_needs_over_a_second_counts_and_so_do_its_revocations(
    tmp_path: Path, clocks: Clocks
) -> None:
    bench = Bench(tmp_path)
    kept = bench.add("kept")
    revoked = bench.add("revoked")

    def confirm_slowly() -> None:
        clocks.ahead_s += 1.5
        if bench.confirm.await_count == 2:
            bench.table.remove(RemoveToken("id-revoked"))

    bench.confirm.side_effect = confirm_slowly
    assert (await bench.identify(kept)).name == "kept"
    with pytest.raises(UnauthenticatedError, match="revoked"):
        await bench.identify(revoked)
    arrived_s = clocks.monotonic()
    await bench.authority.updating(arrived_s)
    assert bench.authority.updating(arrived_s) is None
    assert bench.authority.identify_group(LIST, (tokens.to_metadata(kept),), arrived_s)
    assert not bench.authority.identify_group(LIST, (tokens.to_metadata(kept),), arrived_s + 1)


async def test_a_slow_confirmation_from_before_a_call_is_not_enough(
    tmp_path: Path, clocks: Clocks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clocks, "monotonic", lambda: clocks.ahead_s)
    bench = Bench(tmp_path)
    secret = bench.add("root")
    rounds = asyncio.Queue[asyncio.Event]()

    async def confirm() -> None:
        rounds.put_nowait(answered := asyncio.Event())
        await answered.wait()

    async def be_refused() -> None:
        with pytest.raises(UnauthenticatedError, match="revoked"):
            await bench.identify(secret)

    bench.confirm.side_effect = confirm
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        early = tasks.create_task(bench.identify(secret))
        first = await rounds.get()
        clocks.ahead_s = 1
        tasks.create_task(be_refused())
        second = await rounds.get()  # it does not wait for the first
        first.set()
        assert (await early).name == "root"
        bench.table.remove(RemoveToken("id-root"))
        bench.confirm.side_effect = None
        second.set()


async def test_a_call_does_not_fail_if_the_trust_ends_just_after_its_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path)
    secret = bench.add("root")
    # The call must wait, and is then covered by an earlier confirmation for a moment.
    answers = iter([False, True])
    monkeypatch.setattr(bench.authority, "_is_confirmed", lambda *_: next(answers, False))
    assert (await bench.identify(secret)).name == "root"


async def test_a_token_allows_its_role_in_its_project(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.add("root")
    viewer = bench.add("ann", Role.VIEWER)
    call = Mock(peer=CALL.peer, edit_response=None)
    await bench.identify(viewer, call=call)
    assert call.edit_response is not None, "it hides the values of variables"
    for method in (FORWARD_PORT, "/prism.sandbox.v1.SandboxService/NotInTheTable"):
        with pytest.raises(PermissionDeniedError):
            await bench.identify(viewer, method)
    caller.metadata.set([tokens.to_metadata(viewer), (caller.PROJECT, "other")])
    with pytest.raises(PermissionDeniedError, match="not for other"):
        await bench.authority.identify(LIST, CALL)


@pytest.mark.parametrize("method", [LIST, *sorted(rules.AGENTS)])
async def test_an_anonymous_client_cannot_claim_to_be_a_daemon(tmp_path: Path, method: str) -> None:
    caller.metadata.set([(caller.ORIGIN, "ipv4:127.0.0.1:1")])
    with pytest.raises(UnauthenticatedError):
        await Bench(tmp_path).authority.identify(method, CALL)


async def test_with_tls_only_a_control_node_passes_on_calls_without_a_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_contract.rpc.tls.is_enabled", lambda: True)

    async def identify(certified: bytes, *metadata: tuple[str, str]) -> Caller:
        caller.metadata.set(metadata)
        names = {"x509_subject_alternative_name": [certified]}
        call = Mock(peer=CALL.peer, auth_context=lambda: names)
        return await Bench(tmp_path).authority.identify(LIST, call)

    origin = caller.ORIGIN, "unix:api.sock"
    assert (await identify(b"control.prism", origin)).role is Role.OPERATOR
    with pytest.raises(UnauthenticatedError):
        await identify(b"agent.prism", origin)
    with pytest.raises(UnauthenticatedError):
        await identify(b"control.prism")


async def test_a_call_may_name_the_default_project_only_with_a_token_of_it(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.add("root")
    caller.metadata.set(
        [tokens.to_metadata(bench.add("ann", Role.USER)), (caller.PROJECT, "default")]
    )
    assert (await bench.authority.identify(LIST, CALL)).project == ""
    secret = tokens.create_token()
    row = TokenRow("tk-1", "evals/bob", Role.USER, "evals", tokens.digest(secret))
    bench.table.put(PutToken(row), 0)
    caller.metadata.set([tokens.to_metadata(secret), (caller.PROJECT, "default")])
    with pytest.raises(PermissionDeniedError, match="not for default"):
        await bench.authority.identify(LIST, CALL)


async def test_a_node_that_has_run_without_insecure_does_not_start_as_an_open_one(
    tmp_path: Path,
) -> None:
    table = TokenTable()

    def start(*, insecure: bool) -> Authority:
        return Authority(lambda: table, confirm, tmp_path, bytes, Mock(), insecure=insecure)

    confirm = AsyncMock()
    await start(insecure=True).confirmed()
    await start(insecure=False).confirmed()
    # The node learns of the token from that time only when it has caught up with the leader.
    row = TokenRow("tk-1", "root", Role.OPERATOR, "", b"digest")
    confirm.side_effect = lambda: table.put(PutToken(row), 0)
    caller.metadata.set([])
    with pytest.raises(UnauthenticatedError):
        await start(insecure=True).identify(LIST, CALL)
