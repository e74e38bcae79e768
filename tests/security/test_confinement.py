"""A helper that was taken over gets no more than the table in docs/security-details.md says."""

import errno
import os
import select
import socket
import subprocess
import sys
from array import array
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

import prism_agent.node.parts  # noqa: F401 - declares all jobs
from prism_agent.data.chunks import mounts
from prism_agent.data.chunks.blob import FIRST_READS, INDEX, Blob, Index, blake3_digest
from prism_agent.data.chunks.store import ChunkStore, Draft
from prism_agent.data.images.grants import DirectoryAccess, LayerAccess
from prism_agent.data.images.layer_files import index_layer
from prism_agent.data.workers.grants import OpenFile
from prism_agent.data.workers.jobs import JOBS
from prism_agent.data.workers.runner import JobRunner
from prism_agent.linux import loop_device, project_processes
from prism_agent.linux.mounts import clone_mount
from prism_agent.network.proxy import process as proxy
from prism_control.archive.protocol import Reply, Update, encode
from prism_daemon_base.confinement.files import landlock_version
from tests import needs
from tests.rigs.agent.unprivileged import (
    UID,
    home,
    python_command,
    second_user,
    with_subordinate_ids,
)
from tests.rigs.archive_parts import part
from tests.rigs.image_builder import file, layer
from tests.rigs.programs import checked, run_program
from tests.rigs.rights import WITH_MORE_RIGHTS
from tests.rigs.waiting import wait_for
from tests.security import helper_probes, late_imports, linking_chunk_server

pytestmark = needs.root

_ALLOWED = {
    "image worker": [],
    "data worker": [],
    "chunk server": ["own-files"],
    "parser": [],
    "proxy": [],
    "relay": [],
    "connector": ["tcp", "fast-open", "fast-open-message"],
    "index worker": ["own-files"],
}


def _end_workers() -> None:
    for each in project_processes.running():
        each.kill()


@pytest.fixture(autouse=True)
def _new_workers() -> Iterator[None]:
    """A worker of an earlier test is already confined, so it may fail to import the probes."""
    _end_workers()
    wait_for("no worker is left", lambda: not project_processes.running())
    yield
    _end_workers()


def _probe(daemon: str, top: Path, *python: str) -> dict[str, list[str]]:
    """Run the probes beside files and servers that all users may use."""
    for name in ("", "own", "other"):
        (top / name).mkdir(exist_ok=True)
        (top / name).chmod(0o777)
    for name in ("key", "other/file"):
        (top / name).touch()
        (top / name).chmod(0o644)
    with (
        socket.create_server(("127.0.0.1", 0)) as tcp,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as unix,
    ):
        port = tcp.getsockname()[1]
        unix.bind(f"\0prism-probe-{port}")
        unix.listen()
        command = [*python, "-m", helper_probes.__name__, daemon, str(top), str(port)]
        lines = run_program(*command).stdout.splitlines()
    return {name: rest.split() for name, _, rest in (it.partition(":") for it in lines)}


def test_no_helper_reaches_keys_neighbours_or_servers() -> None:
    with home() as top:
        found = _probe("root", top, *WITH_MORE_RIGHTS, sys.executable)
    assert len(found.pop("unconfined")) == 17
    assert found == _ALLOWED


@second_user
def test_the_helpers_of_an_agent_without_root_reach_no_more() -> None:
    with home() as top:
        found = _probe("rootless", top, *with_subordinate_ids(top), *python_command())
    assert {"key", "signal", "unix"} <= {*found.pop("unconfined")}
    assert found == _ALLOWED


@second_user
@needs.Need("Landlock", lambda: landlock_version() > 0, "use another kernel", is_optional=True)
def test_the_index_worker_of_an_ordinary_user_reaches_no_more() -> None:
    user = "setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups"
    with home() as top:
        assert _probe("user", top, *user, *python_command())["index worker"] == ["own-files"]


@second_user
def test_duckdb_works_in_the_index_worker_of_an_ordinary_user() -> None:
    user = "setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups"
    with home() as top:
        command = [*user, *python_command(), "-m", "prism_control.archive.main", f"{top}/index"]
        reply = subprocess.run(command, input=encode(Update([part(0)])), capture_output=True)
    assert checked(reply).stdout == encode(Reply(parts=["log-0"]))


def test_the_oom_killer_prefers_the_index_worker_to_its_control_node(tmp_path: Path) -> None:
    """Kubernetes gives the control node a score of up to 999."""
    command = [sys.executable, "-m", "prism_control.archive.main", tmp_path / "index"]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as worker:
        score = Path(f"/proc/{worker.pid}/oom_score_adj")
        wait_for("the highest score", lambda: score.read_text() == "1000\n")


def _error_in_worker(granted: int, path: str, flags: int) -> int | None:
    try:
        JobRunner("red").call(helper_probes.open_through, OpenFile(granted), path, flags)
    except OSError as error:
        return error.errno
    finally:
        os.close(granted)
    return None


def test_a_granted_descriptor_leads_a_data_worker_no_further(tmp_path: Path) -> None:
    (own := tmp_path / "own").mkdir()
    (own / "file").touch()
    (key := tmp_path / "key").write_bytes(bytes(4096))
    (own / "link").symlink_to(key)
    assert _error_in_worker(os.open(own, os.O_RDONLY), "/file", os.O_RDWR) is None
    for path in ("/../key", "/link"):
        assert _error_in_worker(os.open(own, os.O_RDONLY), path, os.O_RDONLY) == errno.ENOENT
    assert _error_in_worker(DirectoryAccess(own).mount(), "/file", os.O_RDWR) == errno.EROFS
    unpacked = LayerAccess(Mock(blob="a", mount=lambda: clone_mount(own)))
    assert _error_in_worker(unpacked.mount(), "/file", os.O_RDWR) == errno.EROFS
    assert _error_in_worker(loop_device.attach(key), "", os.O_RDWR) == errno.EACCES


@needs.mounted_layers
def test_the_agent_follows_no_link_of_the_chunk_server(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Virtual machines and data workers get the device of a blob."""
    (tmp_path / "key").write_bytes(b"the key".ljust(4096))
    store = ChunkStore(tmp_path / "store")
    draft = Draft(store)
    archive = layer([file("a", b"a")])
    blob_id = index_layer(draft, (each for each in [archive]), lambda _: None).blob
    store.keep(draft.directory, blob_id)
    monkeypatch.setattr(mounts, "server", linking_chunk_server)
    blob_mounts = mounts.BlobMounts(store)
    try:
        with (
            pytest.raises(OSError, match=os.strerror(errno.ELOOP)),
            open(blob_mounts.open_device(blob_id), "rb") as device,
        ):
            pytest.fail(f"the device has {device.read(7)!r}")
    finally:
        blob_mounts.close(is_needed=False)


@needs.mounted_layers
@pytest.mark.parametrize("chunks", [256, 8192], ids=["small", "large"])
def test_a_change_of_a_verified_index_reaches_no_reader(chunks: int, tmp_path: Path) -> None:
    real = b"real" * 1024
    fake = b"fake" * 1024
    size = chunks * len(real)

    def index_of(chunk: bytes) -> bytes:
        ends = array("Q", range(len(chunk), size + 1, len(chunk)))
        digests = bytes.fromhex(blake3_digest(chunk)) * chunks
        return Index.encode(ends, digests, size, size, array("Q", [0, 0, size]).tobytes())

    store = ChunkStore(tmp_path / "store")
    directory = store.directory / "blobs" / blake3_digest(index_of(real))
    directory.mkdir()
    (directory / INDEX).write_bytes(index_of(real))
    (directory / FIRST_READS).touch()  # so the C code serves all reads
    for chunk in (real, fake):
        (directory / blake3_digest(chunk)).write_bytes(chunk)
    blob = Blob(str(directory))
    blob_mounts = mounts.BlobMounts(store)
    try:
        with open(blob_mounts.open_device(blob.id), "rb") as device:
            (directory / INDEX).write_bytes(index_of(fake))
            assert os.pread(device.fileno(), 4, size // 2) == b"real"
            assert blob.read(chunks - 1) == real
            os.truncate(directory / INDEX, 0)
            assert os.pread(device.fileno(), 4, size // 4) == b"real"
            assert blob.read(chunks - 1) == real
    finally:
        blob_mounts.close(is_needed=False)


def _ends(pidfd: int) -> bool:
    with open(pidfd, "rb", buffering=0) as process:
        poll = select.poll()
        poll.register(process, select.POLLIN)
        return bool(poll.poll(20_000))


def test_the_children_of_a_data_worker_end_with_the_worker() -> None:
    child = os.pidfd_open(JobRunner("red").call(helper_probes.leave_child))
    for each in project_processes.running():
        each.kill()
    assert _ends(child)


def test_the_children_of_a_data_worker_end_with_a_killed_agent() -> None:
    program = f"""
from {JobRunner.__module__} import JobRunner
from {helper_probes.__name__} import leave_child
print(JobRunner("red").call(leave_child), flush=True)
input()
"""
    with subprocess.Popen(
        [sys.executable, "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
    ) as agent:
        assert agent.stdout is not None
        child = os.pidfd_open(int(agent.stdout.readline()))
        agent.kill()
    assert _ends(child)


def test_a_running_data_worker_can_import_all_jobs() -> None:
    modules = {it.function.__module__ for it in JOBS.values()}
    own = [it for it in modules if it.startswith("prism_agent.")]
    # A new agent: the workers of this process inherit the imports of earlier tests.
    program = f"""
from {JobRunner.__module__} import JobRunner
from {late_imports.__name__} import import_modules
JobRunner("red").call(import_modules, {own})
"""
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    subprocess.run([sys.executable, "-c", program], env=environment, check=True)


def test_a_proxy_may_read_each_directory_of_authorities(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("SSL_CERT_DIR", f"/etc/ssl/certs:{tmp_path}")
    assert str(tmp_path) in (proxy.rights().readable or ())
