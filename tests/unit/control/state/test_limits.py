"""No project can fill the state, or push out what the state keeps for others, without a quota."""

import tracemalloc

import pytest

from prism_contract.errors import CompactedError
from prism_control.state import commands as c
from prism_control.state import events, project_handlers, requests, tables, volume_handlers
from prism_control.state.projects import NO_QUOTA, CreateProject, Quota
from prism_control.state.results import Applied, Ok, RefusalKind
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import Egress, EgressRow, Spec, VolumeMount
from prism_control.state.volumes import CreateVolume
from tests.rigs.state_builders import MIB, Driver, create, register, restored, with_env

LABELS = tuple((f"key{k:02}", "x" * 60) for k in range(64))
#: Ways to make a spec large.
LARGE = [
    {"for_agent": with_env(20_000)},
    {"labels": LABELS, "node_selector": LABELS},
    {"egress": Egress(names=tuple(EgressRow("x" * 250, 1, ((k, k),) * 16) for k in range(32)))},
]


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    driver.run(*(CreateProject(name, name, NO_QUOTA, 1) for name in "ab"))
    return driver


def accepted(driver: Driver, prefix: str, count: int, **changes) -> int:
    results = driver.run(*(create(f"{prefix}{k}", f"{prefix}{k}", **changes) for k in range(count)))
    return sum(isinstance(each, Ok) for each in results)


@pytest.mark.parametrize("changes", [{}, *LARGE])
def test_sandboxes_that_only_wait_cannot_fill_the_memory(driver, monkeypatch, changes):
    monkeypatch.setattr(project_handlers, "SANDBOXES_BYTES_MAX", 400_000)
    count = accepted(driver, "s", 200, **changes)
    assert 3 <= count < (15 if changes else 150)
    driver.machine = restored(driver.machine)
    refused = driver.run_one(create("again", "r", **changes))
    assert refused.kind is RefusalKind.NO_CAPACITY
    assert accepted(driver, "b", 20, project="b") == 20
    driver.run(*(c.DeleteSandbox("", b"", f"s{k}") for k in range(count)))
    assert isinstance(driver.run_one(create("again", "r", **changes)), Ok)


def test_updates_cannot_fill_the_memory_either(driver, monkeypatch):
    monkeypatch.setattr(project_handlers, "SANDBOXES_BYTES_MAX", 40_000)
    accepted(driver, "s", 30)
    refused = driver.run_one(c.UpdateSandbox("", b"", "s0", labels=LABELS))
    assert refused.kind is RefusalKind.NO_CAPACITY
    assert isinstance(driver.run_one(c.UpdateSandbox("", b"", "s0", ttl_ms=10**6)), Ok)


def test_the_limit_of_a_disk_never_falls_below_its_size(driver):
    """The API cannot refuse this if its node lags, or if two updates race."""
    driver.run(register(), create())
    driver.place()
    driver.run(*(c.UpdateSandbox("", b"", "s1", disk_bytes=k * MIB) for k in (900, 600)))
    assert driver.sandbox().spec.disk_bytes == 900 * MIB


def test_large_deleted_sandboxes_are_forgotten_earlier(driver, monkeypatch):
    monkeypatch.setattr(tables, "TOMBSTONES_BYTES_MAX", 100_000)
    for number in range(20):
        driver.run(create(f"s{number}", **LARGE[0]), c.DeleteSandbox("", b"", f"s{number}"))
        driver.machine = restored(driver.machine)
    kept = [k for k in range(20) if driver.machine.sandbox_by_id(f"s{k}")]
    assert kept == [16, 17, 18, 19]


@pytest.mark.parametrize("changes", [{}, *LARGE])
def test_a_project_pushes_out_only_its_own_request_ids(driver, monkeypatch, changes):
    monkeypatch.setattr(requests, "REQUESTS_MAX", 1000 if changes else 20)
    monkeypatch.setattr(requests, "REQUESTS_BYTES_MAX", 100_000)
    driver.run(create("mine", "mine", project="b", for_agent=with_env(5000)))
    for number in range(30):
        driver.run(create(f"s{number}", f"s{number}", ttl_ms=1 + number, **changes), after_ms=1)
    assert driver.machine.is_answered("mine", "b")
    assert [driver.machine.is_answered(key, "") for key in ("s0", "s29")] == [False, True]
    driver.run(after_ms=requests.REQUEST_KEPT_MS)
    assert not driver.machine.is_answered("mine", "b")


def test_a_project_cannot_have_all_volumes(driver, monkeypatch):
    monkeypatch.setattr(volume_handlers, "VOLUMES_MAX", 8)
    results = driver.run(*(CreateVolume(f"a/v{k}", f"vol-{k}", MIB) for k in range(8)))
    assert results.count(Applied()) == 6
    with_new = create("s", project="a", volumes=(VolumeMount("a/new", "/data", size_bytes=MIB),))
    assert "volumes" in driver.run_one(with_new).message
    assert driver.run_one(CreateVolume("b/v", "vol-b", MIB)) == Applied()


def test_large_sandboxes_that_are_gone_do_not_stay_in_memory(driver, monkeypatch):
    monkeypatch.setattr(events, "EVENTS_BYTES_MAX", MIB)
    monkeypatch.setattr(tables, "SPECS_BYTES_MAX", MIB)
    monkeypatch.setattr(tables, "TOMBSTONES_BYTES_MAX", MIB)
    first = driver.machine.revision
    tracemalloc.start()
    try:
        for number in range(200):
            large = create(f"s{number}", for_agent=with_env(60_000, f"A{number}"))
            driver.run(large, c.DeleteSandbox("", b"", f"s{number}"))
            driver.log[-1] = c.Proposal(0, ())
        assert tracemalloc.get_traced_memory()[0] < 4 * MIB
    finally:
        tracemalloc.stop()
    assert len(driver.machine.changes_since(driver.machine.revision - 20)) == 20
    with pytest.raises(CompactedError):
        driver.machine.changes_since(first)


def test_a_refused_gang_leaves_no_new_volume(driver):
    driver.run(CreateProject("c", "c", Quota(sandboxes=1), 1), CreateVolume("c/old", "vol-1", MIB))
    mounts = tuple(VolumeMount(f"c/{name}", f"/{name}", size_bytes=MIB) for name in ("new", "old"))
    members = tuple(
        c.Member(request_id=f"r{k}", fingerprint=b"", sandbox_id=f"s{k}", name=f"s{k}")
        for k in range(2)
    )
    refused = driver.run_one(c.CreateGang(members, create(volumes=mounts).spec, "c"))
    assert refused.kind is RefusalKind.QUOTA_EXCEEDED
    assert [row.name for row in driver.machine.volumes()] == ["c/old"]


def test_a_spec_has_the_same_size_as_in_the_released_state_machine():
    """Otherwise members of two releases would disagree at each limit that counts bytes."""
    assert spec_bytes(Spec("host", 1, 1, 1, 1)) == 39
