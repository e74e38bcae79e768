"""ListSandboxes: read barriers, long searches, and invalid requests."""

import asyncio
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_common.errors import InvalidArgumentError
from prism_control.api import validation
from prism_control.api.sandboxes import listing
from prism_control.state import commands, search
from prism_control.state.machine import Machine
from tests.unit.control.state.builders import create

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


async def test_prepared_pages_are_few_and_only_used_for_the_same_query_and_state() -> None:
    member = Member(40)

    async def third_token(size: int) -> str:
        token = (await member.page(page_size=size)).next_page_token
        return (await member.page(page_size=size, page_token=token)).next_page_token

    tokens = [await third_token(size) for size in range(1, 11)]
    assert 0 < len(member.listing._prepared) < 10
    assert len((await member.page(page_size=3, page_token=tokens[-1])).sandboxes) == 3
    member.add(40)
    assert (await member.page(page_size=10, page_token=tokens[-1])).revision == 41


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
    assert ([each.id for each in page.sandboxes], page.next_page_token) == (["sb-0"], "")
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


@pytest.mark.parametrize("token", ["!", "é", "/w", "A" * 1_048_577], ids=len)
def test_invalid_token_of_other_lists_is_refused(token: str) -> None:
    with pytest.raises(InvalidArgumentError, match=r"^page_token: .{1,200}$"):
        validation.parse_page_token(token)
