"""Requests that the gVisor runtime refuses, and the search for a usable runsc."""

import errno
from collections.abc import Iterator
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.runtime.gvisor import release as gvisor_release
from prism_agent.runtime.gvisor.release import NoRunscError, find_runsc
from prism_agent.runtime.gvisor.runtime import GvisorRuntime
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal, boot_id
from prism_common.limits import MIB
from tests.unit.agent.storage.test_journal import make_record


@pytest.fixture
def runtime(tmp_path: Path) -> Iterator[GvisorRuntime]:
    """A gVisor runtime on a machine without cgroups."""
    data = DataDirectory(tmp_path / "data")
    journal = Journal(data.sandboxes)
    yield GvisorRuntime(data, journal, None)
    journal.close()
    data.close()


async def test_kill_and_delete_fail_without_cgroups(runtime: GvisorRuntime) -> None:
    record = make_record("sb-1")
    record.cgroup, record.boot_id = "sb-1", boot_id()
    for end in (runtime.kill, runtime.delete):
        with pytest.raises(OSError, match="no cgroups"):
            await end(record)
    assert record.cgroup == "sb-1"
    # A reboot ended all processes of the sandbox.
    record.boot_id = "earlier"
    await runtime.delete(record)
    assert record.cgroup == ""


async def test_resize_below_the_minimum_memory_is_refused(runtime: GvisorRuntime) -> None:
    spec = pb.SandboxSpec(limits=pb.Limits(memory_bytes=16 * MIB))
    with pytest.raises(OSError, match="needs 32 MiB") as caught:
        await runtime.resize(make_record("sb-1"), spec)
    assert caught.value.errno == errno.EOPNOTSUPP, "this error must not be retried"


def fake_runsc(path: Path, output: str) -> Path:
    """Write a program that prints `output` when it is called with --version."""
    path.write_text(f"#!/bin/sh\n[ $1 = --version ] && printf '%s' '{output}'\n")
    path.chmod(0o755)
    return path


@pytest.fixture(autouse=True)
def no_runsc_installed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv(gvisor_release.VARIABLE, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(gvisor_release, "_INSTALL_PATHS", (str(tmp_path / "own" / "runsc"),))
    (tmp_path / "bin").mkdir()
    (tmp_path / "own").mkdir()


@pytest.mark.parametrize(
    ("output", "version"),
    [
        ("runsc version 0.0~20240729.0\nspec: 1.2.0\n", "0.0~20240729.0"),
        ("runsc version release-20250312.0\nspec: 1.1.0-rc.1\n", "release-20250312.0"),
    ],
)
def test_new_release_is_used_although_an_old_one_is_in_the_path(
    tmp_path: Path, output: str, version: str
) -> None:
    fake_runsc(tmp_path / "bin" / "runsc", "runsc version 0.0~20221219.0\n")
    path = fake_runsc(tmp_path / "own" / "runsc", output)
    assert find_runsc() == gvisor_release.Runsc(str(path), version)


def test_only_the_configured_runsc_is_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_runsc(tmp_path / "own" / "runsc", "runsc version 0.0~20240729.0\n")
    monkeypatch.setenv(gvisor_release.VARIABLE, str(tmp_path / "nowhere"))
    with pytest.raises(NoRunscError, match=r"PRISM_RUNSC: .*nowhere does not run"):
        find_runsc()


@pytest.mark.parametrize(
    ("output", "message"),
    [
        (None, "not installed: run deploy/fetch_gvisor.sh"),
        ("runsc version 0.0~20221219.0\n", "20221219.0, but 20240729 or later is needed"),
        ("crun version 1.8\n", "prints no release date"),
        ("runsc version VERSION_MISSING\n", "prints no release date"),
    ],
)
def test_unusable_runsc_is_explained(tmp_path: Path, output: str | None, message: str) -> None:
    if output is not None:
        fake_runsc(tmp_path / "bin" / "runsc", output)
    with pytest.raises(NoRunscError, match=message):
        find_runsc()
