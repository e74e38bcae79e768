"""The search for the sandbox of a signed URL finds it, and has limits."""

import asyncio
import base64
import hashlib
from types import SimpleNamespace
from typing import Any, cast

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import QueueFullError
from prism_gateway.e2b.access import Access, SignedUrl
from prism_gateway.e2b.envd import signed_urls
from prism_gateway.e2b.envd.signed_urls import UrlSearch
from prism_gateway.responses import RefusedError

access = Access(b"secret", cast("Any", None))
KEYS = {"": ["operator"], "evals": ["evals-key"]}


def signed(sandbox_id: str, key: str) -> SignedUrl:
    text = f"a:read::{access.token(sandbox_id, key)}"
    digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
    return SignedUrl("a", "read", "", f"v1_{digest}", "")


class Setup:
    """A search among some sandboxes."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sandboxes = [pb.Sandbox(id="sb-1"), pb.Sandbox(id="sb-2", project="evals")]
        self.lists = 0

        async def list_everywhere(_: Any, request: Any) -> tuple[list[pb.Sandbox], None]:
            self.lists += 1
            states = request.states
            return [each for each in self.sandboxes if not each.state or each.state in states], None

        async def by_project() -> dict[str, list[str]]:
            return KEYS

        monkeypatch.setattr(signed_urls, "list_everywhere", list_everywhere)
        settings = SimpleNamespace(access=access, keys=SimpleNamespace(by_project=by_project))
        cluster = SimpleNamespace(own=None)
        self.search = UrlSearch(cast("Any", cluster), cast("Any", settings))


async def test_sandbox_is_found_by_the_tokens_of_its_project(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    setup = Setup(monkeypatch)
    assert await setup.search.find(signed("sb-2", "evals-key"), "a") == "evals-sb-2"
    assert await setup.search.find(signed("sb-2", "operator"), "a") == "evals-sb-2"
    assert await setup.search.find(signed("sb-1", "operator"), "a") == "sb-1"
    assert setup.lists == 1
    with pytest.raises(RefusedError, match="not valid"):
        await setup.search.find(signed("sb-1", "evals-key"), "a")
    setup.sandboxes.append(pb.Sandbox(id="sb-3"))
    assert await setup.search.find(signed("sb-3", "operator"), "a") == "sb-3"


async def test_anonymous_clients_cause_few_lists_and_leave_room_for_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    setup = Setup(monkeypatch)
    work = [setup.search.find(signed(f"sb-{n}", "none"), "attacker") for n in range(100)]
    good = setup.search.find(signed("sb-1", "operator"), "friend")
    *results, found = await asyncio.gather(*work, good, return_exceptions=True)
    assert found == "sb-1"
    assert sum(isinstance(each, QueueFullError) for each in results) > 80
    assert setup.lists == 1


async def test_a_paused_sandbox_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    setup = Setup(monkeypatch)
    setup.sandboxes[0].state = pb.SANDBOX_STATE_PAUSED
    assert await setup.search.find(signed("sb-1", "operator"), "a") == "sb-1"


async def test_a_list_that_arrives_during_a_search_is_searched_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(signed_urls, "_LIST_INTERVAL_S", 0)
    monkeypatch.setattr(signed_urls, "_SIGNATURES_AT_ONCE", 1)
    setup = Setup(monkeypatch)
    await setup.search.find(signed("sb-1", "operator"), "a")
    names = ["sb-3", "sb-4"]
    setup.sandboxes += [pb.Sandbox(id=name) for name in names]
    searches = (setup.search.find(signed(name, "operator"), "a") for name in names)
    assert await asyncio.gather(*searches) == names
