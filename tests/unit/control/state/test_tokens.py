"""Tokens in the replicated state."""

from __future__ import annotations

from prism_control.driver.replica import Replica
from prism_control.state import commands as c
from prism_control.state.machine import Machine
from prism_control.state.results import Applied, Refused
from prism_control.state.tokens import PutToken, RemoveToken, TokenRow, TokenTable
from tests.rigs.state_builders import Driver, restored

OPERATOR = 4
USER = 2


def put(name: str, role: int = OPERATOR, secret: bytes = b"", *, rotate: bool = False) -> PutToken:
    return PutToken(TokenRow(f"tk-{name}", name, role, "", secret or name.encode()), rotate)


def test_first_token_must_be_an_operators() -> None:
    driver = Driver()
    assert isinstance(driver.run_one(put("a", USER)), Refused)
    assert not driver.machine.tokens.required
    assert driver.run_one(put("a")) == Applied()
    assert driver.machine.tokens.required
    assert driver.run_one(put("b", USER)) == Applied()


def test_tokens_stay_required_when_the_last_one_is_removed() -> None:
    driver = Driver()
    driver.run(put("a"))
    assert driver.run_one(RemoveToken("tk-a")) == Applied()
    assert driver.machine.tokens.required
    assert driver.machine.tokens.by_digest == {}
    assert restored(driver.machine).tokens.required


def test_rotation_replaces_the_secret_and_does_not_bring_a_removed_token_back() -> None:
    driver = Driver()
    driver.run(put("a"), put("b"))
    assert driver.run_one(put("a", secret=b"new", rotate=True)) == Applied()
    assert set(driver.machine.tokens.by_digest) == {b"new", b"b"}
    driver.run(RemoveToken("tk-a"))
    assert isinstance(driver.run_one(put("a", secret=b"newer", rotate=True)), Refused)


def test_names_are_unique_and_the_number_of_tokens_is_limited(monkeypatch) -> None:
    monkeypatch.setattr("prism_control.state.tokens.TOKENS_MAX", 3)
    driver = Driver()
    driver.run(*(put(f"t{number}") for number in range(3)))
    assert isinstance(driver.run_one(put("one-more")), Refused)
    driver.run(RemoveToken("tk-t0"))
    again = PutToken(TokenRow("tk-other", "t1", USER, "", b"x"))
    assert driver.run_one(again).reason == "ALREADY_EXISTS"


def test_snapshots_and_backups_have_the_tokens() -> None:
    replica = Replica()
    replica.apply(1, c.encode(c.Proposal(1, (put("a"),))))
    copy = Machine.from_snapshot(replica.backup())
    assert copy.tokens.rows == replica.machine.tokens.rows != {}
    assert copy.tokens.by_digest == replica.machine.tokens.by_digest
    assert copy.snapshot_view() == replica.machine.snapshot_view()


def test_a_removed_project_takes_only_its_own_tokens_with_it() -> None:
    table = TokenTable()
    table.put(put("root"), 0)
    for project in ("a", "b"):
        table.add_project(project, f"pj-{project}")
        for role in range(1, OPERATOR):
            name = f"{project}{role}"
            table.put(PutToken(TokenRow(name, name, role, project, name.encode())), 0)
    table.remove_project("a")
    assert list(table.rows) == ["tk-root", "b1", "b2", "b3"]


def test_a_token_is_logged_without_its_digest() -> None:
    assert "hidden" not in repr(TokenRow("tk-1", "ci", 1, "", b"hidden"))
