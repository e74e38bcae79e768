"""The work of a control node does not grow with the number of nodes, or of calls that wait."""

from types import SimpleNamespace
from unittest import mock

import pytest

from prism_control.data.records import ask_for_copy
from prism_control.state.commands import SetNodeImages
from tests.rigs.state_builders import Driver, register


@pytest.mark.parametrize(
    ("is_enough", "is_by_digest", "count"), [(True, True, 3), (False, True, 20), (False, False, 17)]
)
async def test_a_search_asks_a_few_holders_first_and_names_the_object_to_no_new_node(
    is_enough: bool, is_by_digest: bool, count: int
) -> None:
    driver = Driver()
    ids = [f"n{it}" for it in range(20)]
    driver.run(*map(register, ids))
    row = SimpleNamespace(node_id="n7", reference="secret")
    ask = mock.AsyncMock(side_effect=lambda node: node.id)
    with mock.patch.multiple(
        driver.machine.catalogue, holders=lambda _: ids[:15], reporters=lambda _: ids[:17]
    ):
        answers = await ask_for_copy(
            driver.machine, row, ask, lambda _: is_enough, is_by_digest=is_by_digest
        )
    assert answers[0] == "n7"
    assert len(set(answers)) == ask.call_count == count


def test_the_versions_of_a_node_share_the_labels_of_their_images() -> None:
    driver = Driver()
    driver.run(register(), SetNodeImages("n1", "i1", ("b", "c")))
    before = driver.machine.node("n1")
    driver.run(SetNodeImages("n1", "i1", ("a", "b")))
    after = driver.machine.node("n1")
    assert [after.label(f"prism/image/{it}") for it in "abc"] == ["", "", None]
    assert after.labels[1] is before.labels[0]
