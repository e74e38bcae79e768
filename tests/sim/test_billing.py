"""Bills are right after any order of restarts, reboots and changes of the leader.

The test connects the real parts: the ledger of a node, its reports, the leader's queue and the
table of the state machine. The clock is fake.
"""

import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from prism_agent.cluster import registration
from prism_agent.cluster.registration import ReportedUsage
from prism_agent.storage import usage_ledger
from prism_agent.storage.usage_ledger import Reading, UsageLedger
from prism_control.batching.usage_queue import UsageQueue
from prism_control.state.commands import VERSION
from prism_control.state.usage import RecordUsage, UsageTable
from tests.rigs.seeds import more

_CLOCK = SimpleNamespace(now_s=0)
_DAY_S = 86_400


class Billing(RuleBasedStateMachine):
    """A server runs all the time with one core, and short jobs run beside it."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = tempfile.TemporaryDirectory()
        self.path = Path(self.directory.name, "usage")
        self.queue = UsageQueue()
        self.table = UsageTable()
        self.boots = 0
        #: The CPU time that all sandboxes have really used.
        self.used_s = 0
        #: The part of it that a fault may take from the bill: what was not saved at that time.
        self.forgiven_s = 0
        self.unsaved_jobs_s = 0
        self.unsaved_server_s = 0
        self.uncounted_server_s = 0
        self.reboot()

    @property
    def billed_s(self) -> float:
        return sum(each.used.cpu_ms for each in self.table.rows()) / 1000

    @rule(seconds=st.sampled_from([1, 60, _DAY_S]))
    def wait(self, seconds: int) -> None:
        _CLOCK.now_s += seconds
        self.used_s += seconds
        self.server_s += seconds
        self.unsaved_server_s += seconds
        self.uncounted_server_s += seconds

    @rule()
    def run_job(self) -> None:
        self.ledger.start("job", "ml")
        self.ledger.count("job", "ml", Reading(2.0, 1.0, 1.0, 1.0, 1.0))
        self.ledger.stop("job")
        self.ledger.forget_all_but({"server"})  # the next job is another sandbox
        self.used_s += 2
        self.unsaved_jobs_s += 2

    @rule()
    def count(self) -> None:
        self.ledger.count("server", "ml", Reading(self.server_s, 1.0, 1.0, 1.0, 1.0))
        self.uncounted_server_s = 0

    @rule()
    def save(self) -> None:
        self.ledger.save()
        self.unsaved_jobs_s = 0
        self.unsaved_server_s = self.uncounted_server_s

    @rule()
    def kill_agent(self) -> None:
        """The kernel goes on counting for the server, so only jobs can be lost."""
        self.forgiven_s += self.unsaved_jobs_s
        self.unsaved_jobs_s = 0
        self.uncounted_server_s = self.unsaved_server_s
        self.ledger = UsageLedger(self.path, f"boot {self.boots}")
        self.reports = ReportedUsage(self.ledger)

    @rule()
    def reboot(self) -> None:
        self.boots += 1
        self.forgiven_s += self.unsaved_server_s
        self.unsaved_server_s = 0
        self.kill_agent()
        self.server_s = 0
        self.ledger.start("server", "ml")
        self.save()

    @rule()
    def send_heartbeat(self) -> None:
        if usage := self.reports.changes():
            self.queue.put("n1", usage.ledger_id, usage.totals)

    @rule(outcome=st.sampled_from(["applied", "failed", "applied without an answer"]))
    def record(self, outcome: str) -> None:
        totals = self.queue.take()
        if outcome != "failed":
            self.table.record(RecordUsage(totals), _CLOCK.now_s * 1000, VERSION)
        if outcome != "applied":
            self.queue.put_back(totals)

    @rule()
    def change_leader(self) -> None:
        """The new leader has started from a snapshot."""
        old = self.table
        self.table = UsageTable()
        self.table.load(old.rows(), old.totals.values())
        self.queue = UsageQueue()
        self.reports.restart()

    @rule()
    def settle(self) -> None:
        self.wait(60)
        self.count()
        self.send_heartbeat()
        self.record("applied")
        assert self.billed_s >= self.used_s - self.forgiven_s

    @invariant()
    def nothing_is_billed_twice(self) -> None:
        assert self.billed_s <= self.used_s

    def teardown(self) -> None:
        with self.directory:
            self.settle()
            self.kill_agent()
            self.settle()


@pytest.fixture(autouse=True)
def _fake_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage_ledger, "_now_s", lambda: _CLOCK.now_s)
    monkeypatch.setattr(registration, "time", SimpleNamespace(monotonic=lambda: _CLOCK.now_s))


@pytest.mark.parametrize("examples", [10, more(200)])
def test_a_bill_lacks_only_what_a_fault_has_lost(examples: int) -> None:
    limits = settings(max_examples=examples, stateful_step_count=30, deadline=None)
    run_state_machine_as_test(Billing, settings=limits)


def test_billing_goes_on_after_a_crash_has_lost_a_reported_start() -> None:
    billing = Billing()
    billing.run_job()
    billing.teardown()
