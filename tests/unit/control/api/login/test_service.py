"""LoginServicer: the tokens that logins leave in the replicated state."""

import time
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from prism_common.errors import InvalidArgumentError
from prism_control.api.login import service
from prism_control.api.login.person import Person
from prism_control.api.login.service import LoginServicer, pb
from prism_control.state.tokens import PutToken, RemoveToken, TokenRow, TokenTable
from prism_daemon.caller import Role

ALICE = Person("alice@example.org", is_operator=False, roles={"ml": Role.USER, "": Role.VIEWER})


class Bench:
    """A leader that has an operator's token and applies commands at once."""

    def __init__(self) -> None:
        self.table = TokenTable()
        self.table.put(PutToken(TokenRow("tk-0", "root", Role.OPERATOR, "", b"x")), 0)
        api: Any = SimpleNamespace(
            machine=lambda: SimpleNamespace(tokens=self.table),
            submit=self._submit,
            submit_all=self._submit_all,
        )
        self.servicer = LoginServicer(api, None)

    async def _submit(self, command: PutToken, size: int) -> object:
        return self.table.put(command, time.time_ns() // 1_000_000)

    async def _submit_all(self, commands: Sequence[tuple[RemoveToken, int]]) -> None:
        for command, _ in commands:
            self.table.remove(command)

    async def log_in(self, person: Person, project: str = "", session_s: int = 60) -> Any:
        return await self.servicer._create_token(person, project, session_s)


async def test_a_person_has_few_logins_and_expired_ones_are_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(service, "_LOGINS_MAX", 2)
    bench = Bench()
    bob = Person("bob@example.org", is_operator=False, roles={"": Role.VIEWER})
    await bench.log_in(bob, session_s=-1)
    made = [(await bench.log_in(ALICE)).token.id for _ in range(4)]
    assert list(bench.table.rows) == ["tk-0", *made[2:]]
    assert bench.table.rows[made[-1]].expire_ms <= time.time() * 1000 + 60_000


@pytest.mark.parametrize(
    "request_",
    [
        pb.FinishLoginRequest(),
        pb.FinishLoginRequest(refresh_token=""),
        pb.FinishLoginRequest(device_code="a\nb"),
        pb.FinishLoginRequest(refresh_token="x" * 20_000),
        pb.FinishLoginRequest(
            authorization=pb.AuthorizationCode(
                code="c", code_verifier="short", redirect_uri="http://127.0.0.1/"
            )
        ),
    ],
    ids=lambda each: str(each.WhichOneof("proof")),
)
async def test_malformed_proofs_are_refused(request_: pb.FinishLoginRequest) -> None:
    unused: Any = None
    with pytest.raises(InvalidArgumentError):
        await Bench().servicer.FinishLogin(request_, unused)
