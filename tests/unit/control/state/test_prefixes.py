"""The prefix index finds the same keys as a linear search, after any changes and lookups."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from prism_common.errors import AmbiguousError
from prism_control.state import commands as c
from prism_control.state import prefixes
from prism_control.state.machine import Machine
from prism_control.state.prefixes import PrefixIndex
from prism_control.state.snapshot import encode_snapshot
from tests.unit.control.state.builders import Driver, create

KEYS = st.text("ab", min_size=1, max_size=6)


class PrefixIndexTest(RuleBasedStateMachine):
    """Compares the index with a set. Small chunks make all cases frequent."""

    def __init__(self) -> None:
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(prefixes, "_CHUNK_MAX", 4)
        self.patch.setattr(prefixes, "_REMOVALS_PER_SWEEP", 2)
        self.index = PrefixIndex()
        self.live: set[str] = set()

    def teardown(self) -> None:
        """Restore the normal size of chunks."""
        self.patch.undo()

    @rule(keys=st.lists(KEYS, min_size=1, max_size=3))
    def add(self, keys: list[str]) -> None:
        """Add new or existing keys."""
        self.index.add(*keys)
        self.live |= set(keys)

    @rule(data=st.data())
    def remove(self, data: st.DataObject) -> None:
        """Remove a key."""
        if self.live:
            self.live.discard(data.draw(st.sampled_from(sorted(self.live))))
            self.index.remove(1, self.live, ())

    @rule(prefix=KEYS)
    def look_up(self, prefix: str) -> None:
        """Compare the valid results with a linear search."""
        found = {key for key in self.index.with_prefix(prefix) if key in self.live}
        assert found == {key for key in self.live if key.startswith(prefix)}

    @invariant()
    def is_sound(self) -> None:
        """Check the invariants of the index."""
        self.index.check()


PrefixIndexTest.TestCase.settings = settings(max_examples=30)
TestPrefixIndex = PrefixIndexTest.TestCase


def test_removed_keys_are_eventually_dropped() -> None:
    index, live = PrefixIndex(), set()
    for number in range(50_000):
        index.add(f"k{number}")
        live.add(f"k{number}")
        if number >= 10_000:
            live.discard(f"k{number - 10_000}")
            index.remove(1, (), live)
    assert len(live) == 10_000
    assert len(index) < 4 * len(live)


def test_a_restored_machine_finds_the_same_sandboxes() -> None:
    driver = Driver()
    driver.run(*(create(f"sb-{n}x", name=f"n{n}x") for n in range(20)))
    driver.run(c.DeleteSandbox("", b"", "n19x"))
    view = driver.machine.snapshot_view()
    for machine in (driver.machine, Machine.from_snapshot(encode_snapshot(view))):
        assert machine.find_sandbox("n18").id == machine.find_sandbox("sb-18").id == "sb-18x"
        for prefix in ("n1", "sb-1"):
            with pytest.raises(AmbiguousError, match="10 match"):  # and not 19, which is DELETED
                machine.find_sandbox(prefix)


def test_a_large_number_of_matches_is_not_counted_exactly() -> None:
    driver = Driver()
    driver.run(*(create(f"sb-{n}", name=f"n{n}") for n in range(1200)))
    with pytest.raises(AmbiguousError, match="1000 or more match"):
        driver.machine.find_sandbox("sb-")
