"""ListSandboxes: read barriers, long searches, and invalid requests."""

import asyncio
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.errors import InvalidArgumentError
from prism_control.api.sandboxes import listing
from prism_control.state import commands, search
from prism_control.state.machine import Machine
from tests.rigs.state_builders import create

#: Searches for the oldest sandbox, from the newest on.
OLDEST = {"label_selector": {"number": "0"}, "newest_first": True}


class Member:
    """A state with sandboxes; counts the read barriers."""

    def __init__(self, count: int) -> None:
        self.machine = Machine()
        self.barriers = 0
        self.listing = listing.Listing(lambda: self.machine)
        for number in range(count):
            self.add(number)

    def add(self, number: int) -> None:
        item = create(f"sb-{number}", labels=(("number", str(number)),))
        self.machine.apply(number + 1, commands.Proposal(1000 + number, (item,)))

    async def read_machine(self) -> Machine:
        self.barriers += 1
        return self.machine

    async def page(self, **fields: Any) -> sandbox_pb2.ListSandboxesResponse:
        request = sandbox_pb2.ListSandboxesRequest(**fields)
        data = await self.listing.page(request, self.read_machine)
        await asyncio.sleep(0)  # the next page is prepared in the next iteration of the loop
        return sandbox_pb2.ListSandboxesResponse.FromString(data)


async def test_later_pages_need_a_read_barrier_only_on_a_member_with_an_older_state() -> None:
    token = (await Member(7).page(page_size=2)).next_page_token
    for member, barriers in ((Member(7), 0), (Member(6), 1)):
        assert (await member.page(page_token=token)).sandboxes[0].id == "sb-2"
        assert member.barriers == barriers


async def test_a_prepared_page_is_only_used_for_the_same_state() -> None:
    member = Member(5)
    token = ""
    for _ in range(2):
        token = (await member.page(page_size=2, page_token=token)).next_page_token
    member.add(5)
    assert len((await member.page(page_size=2, page_token=token)).sandboxes) == 2


async def test_long_search_lets_others_work_and_returns_in_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(search, "_BLOCK_SIZE", 10)
    monkeypatch.setattr(search, "ROWS_READ_MAX", 1)
    monkeypatch.setattr(listing, "_SEARCH_S_MAX", 0)
    member = Member(100)
    first = await member.page(**OLDEST)
    assert not first.sandboxes
    monkeypatch.setattr(listing, "_SEARCH_S_MAX", 3600)
    async with asyncio.TaskGroup() as group:
        searching = group.create_task(member.page(page_token=first.next_page_token, **OLDEST))
        await asyncio.sleep(0)
        assert not searching.done()
        member.add(100)
    page = searching.result()
    assert [each.id for each in page.sandboxes] == ["sb-0"]
    assert page.next_page_token == ""
    assert page.revision == 100, "a watch would miss the change"


@pytest.mark.parametrize(
    ("field", "values"),
    [
        ("states", [[77]]),
        ("page_size", [-1, 1001]),
        ("page_token", ["!", "é", "\0", "/w", "AAAAA", "A" * 1_048_577]),
    ],
)
async def test_error_for_an_invalid_request_names_the_field(field: str, values: list[Any]) -> None:
    for value in values:
        with pytest.raises(InvalidArgumentError) as caught:
            await Member(0).page(**{field: value})
        assert caught.value.field == field
        assert len(caught.value.message) < 200
