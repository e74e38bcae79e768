"""Common code of the runtimes that use cgroups."""

import errno
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.images.image import Image
from prism_agent.linux.cgroups_v1 import CgroupsV1
from prism_agent.linux.cgroups_v2 import CgroupsV2
from prism_agent.runtime.cgroup_runtime import START_LOG, run_smoke_test
from prism_agent.runtime.fake import FakeRuntime
from prism_agent.runtime.namespaces.runtime import NamespaceRuntime
from prism_agent.runtime.system_view import SystemView
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from tests.unit.agent.storage.test_journal import make_record


def test_only_the_end_of_a_long_start_log_is_read(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path)
    journal = Journal(data.sandboxes)
    record = make_record("sb-1")
    runtime = NamespaceRuntime(data, journal, None)
    assert runtime.read_start_log(record) == "no output"
    log = journal.directory("sb-1") / START_LOG
    log.parent.mkdir(parents=True)
    log.write_bytes(b"short\n")
    assert runtime.read_start_log(record) == "short"
    # A hostile gVisor kernel can make this file huge. The agent must not read it all into memory.
    with log.open("r+b") as file:
        file.truncate(1 << 40)
        file.seek(0, 2)
        file.write(b"the end\n")
    assert runtime.read_start_log(record).lstrip("\0") == "the end"
    journal.close()
    data.close()


class RuntimeWithoutCpuLimit(FakeRuntime):
    """A runtime that cannot set the CPU limit, as in a cgroup with less CPU than requested."""

    def __init__(self) -> None:
        self.deleted: list[str] = []

    def limit_cpu(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        raise OSError(errno.EINVAL, "invalid CPU quota")

    async def delete(self, record: Record) -> None:
        self.deleted.append(record.sandbox_id)


async def test_smoke_test_fails_if_the_cpu_limit_cannot_be_set(tmp_path: Path) -> None:
    runtime = RuntimeWithoutCpuLimit()
    with pytest.raises(OSError, match="invalid CPU quota"):
        await run_smoke_test(runtime, Journal(tmp_path), Image("host", "", ()))
    assert len(runtime.deleted) == 1


def test_sandboxes_see_one_directory_of_cgroup_v2(tmp_path: Path) -> None:
    view = SystemView(tmp_path / "sys", CgroupsV2(tmp_path / "prism/node"))
    view.prepare()
    assert view.mounts("sb") == {"/sys/fs/cgroup": f"{tmp_path}/prism/node/sb"}
    assert view.mounts("") == {}


def test_every_cgroup_has_a_mount_point(tmp_path: Path) -> None:
    mounts = {"memory": tmp_path / "memory", "cpu": tmp_path / "cpu,cpuacct"}
    mounts |= {"cpuacct": mounts["cpu"], "freezer": tmp_path / "freezer"}
    view = SystemView(tmp_path / "sys", CgroupsV1(mounts, "node"))
    view.prepare()
    view.prepare()  # by the next agent process
    assert view.mounts("sb") == {
        "/sys/fs/cgroup/memory": f"{tmp_path}/memory/prism/node/sb",
        "/sys/fs/cgroup/cpu,cpuacct": f"{tmp_path}/cpu,cpuacct/prism/node/sb",
    }
    groups = tmp_path / "sys/fs/cgroup"
    assert all((groups / name).is_dir() for name in ("memory", "cpu", "cpuacct"))
    present = "devices/system/cpu/present"
    assert (tmp_path / "sys" / present).read_text() == Path("/sys", present).read_text()
