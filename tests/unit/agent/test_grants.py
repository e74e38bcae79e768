"""A grant lasts no longer than its credential and the lease of its node."""

import asyncio
import time

import pytest

from prism_agent.grants import Grants
from prism_daemon_base.caller import Caller
from prism_daemon_base.direct_ports import greet


async def test_calls_end_with_the_lease_and_the_grant_works_again_with_the_next() -> None:
    grants = Grants()
    has_ended = asyncio.Event()
    grant = grants.add(Caller("ci", credential="one"))
    assert grant is not None
    assert grants.find(greet(grant.secret)) is None
    grant.uses["call"] = has_ended.set
    grants.renew(time.monotonic() + 0.01, ())
    await asyncio.wait_for(has_ended.wait(), 20)
    assert grants.find(greet(grant.secret)) is None
    grants.renew(time.monotonic() + 600, ["other"])
    assert grants.find(greet(grant.secret)) is grant
    grants.renew(time.monotonic() + 600, ["one"])
    assert grants.find(greet(grant.secret)) is None


async def test_a_project_cannot_take_all_grants_and_unused_ones_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_agent.grants.GRANTS_MAX", 100)
    grants = Grants()
    red = [grants.add(Caller(project="red", credential=str(it))) for it in range(100)]
    assert red[-1] is None
    assert grants.add(Caller(project="blue", credential="blue")) is not None
    for grant in filter(None, red):
        grant.used_s -= 3600
    grants.renew(time.monotonic() + 600, ())
    assert grants.credentials() == {"blue"}
