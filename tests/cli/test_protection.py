"""How `prismctl` shows the protection of histories."""

import threading

import pytest
from prism.history.v1 import history_pb2 as pb

from prism_contract.errors import NotFoundError
from tests.cli.runners import Run
from tests.rigs.fakes.prism import FakePrism


def test_sandbox_info_works_if_the_history_fails_or_hangs(
    inline: Run, fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.put("web", epoch=1, spec={"history": {"seconds": 60}})
    fake.fail("GetHistory", NotFoundError("it is gone"))
    done = inline("sandbox", "info", "web")
    assert b"unknown: it is gone" in done.stdout

    released = threading.Event()

    def hang(request: object) -> pb.History:
        released.wait(10)
        return pb.History(is_replicated=True)

    monkeypatch.setattr(fake, "GetHistory", hang)
    done = inline("sandbox", "info", "web")
    released.set()
    assert b"unknown: no answer within" in done.stdout


def test_a_sandbox_without_a_history_has_no_protection_line(inline: Run, fake: FakePrism) -> None:
    fake.put("web", epoch=1)
    assert b"Protection" not in inline("sandbox", "info", "web").stdout
    assert fake.requests("GetHistory") == []


def test_a_list_warns_once_for_each_reason(inline: Run, fake: FakePrism) -> None:
    answer = pb.ListHistoriesResponse()
    answer.histories.add(sandbox_name="busy", protection_lag={"steps": 1})
    for steps in range(1, 100):
        lag = {"steps": steps, "reason": "the store is full"}
        answer.histories.add(sandbox_name=f"web-{steps}", protection_lag=lag)
    answer.histories.add(sandbox_name="old", warning="node one is LOST")
    fake.histories = [*answer.histories]
    assert inline("history", "ls", "--limit=200").stderr.decode().splitlines() == [
        "prismctl: web-99 (and 98 more): protection lags by 99 steps: the store is full",
        "prismctl: old: the numbers may be too low: node one is LOST",
    ]
