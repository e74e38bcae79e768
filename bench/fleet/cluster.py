"""Three control nodes that demand tokens, with a quota, and with the archive of `bench.archive`."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace
from prism.cluster.v1.cluster_pb2 import CONTROL_NODE_ROLE_LEARNER

from bench.archive.generate import read_state
from bench.clusters import CALL_TIMEOUT_S
from bench.fleet.node import STORE_NAME
from prism_client import AsyncPrism
from prism_control.node.restore import restore
from prism_control.state.logs import STORE, Phase
from prism_control.state.snapshot import SnapshotView, encode_snapshot
from prism_control.storage.snapshots import SnapshotStore
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED
from tests.rigs.waiting import wait_for

#: Each create and each log is checked against it, but no run reaches it.
_QUOTA: Final = {
    "sandboxes": 10**6, "cpu_millicores": 10**9, "memory_bytes": 2**50, "images": 10**5,
    "snapshots": 10**5, "snapshot_bytes": 2**45,
}  # fmt: skip
_INDEX: Final = "history-index"


@contextlib.contextmanager
def control_plane(
    directory: Path, *flags: str, archive: Path | None = None, prelude: str = ""
) -> Iterator[Cluster]:
    """Run the control nodes for a block. `archive` is a directory of `bench.archive`."""
    with Cluster(directory, 3, CLOSED, *flags, start=False, prelude=prelude) as cluster:
        if archive is not None:
            _copy_archive(archive / "full/control/data", cluster)
        cluster.start()
        wait_for("three voters", lambda: _count_voters(cluster) == 3)
        cluster.leader().call("UpdateProject", name="default", quota=_QUOTA)
        yield cluster


def connect(cluster: Cluster) -> AsyncPrism:
    """Return a client that knows all control nodes, the leader first."""
    leader = cluster.leader()
    token = leader.call("CreateToken", name="trainer", role="ROLE_USER").secret
    addresses = ",".join(it.api for it in (leader, *cluster.followers()))
    return AsyncPrism(addresses, token=token, request_timeout=CALL_TIMEOUT_S)


def _count_voters(cluster: Cluster) -> int:
    members = cluster.leader().call("ListControlNodes").control_nodes
    return sum(it.role != CONTROL_NODE_ROLE_LEARNER for it in members)


def _copy_archive(source: Path, cluster: Cluster) -> None:
    """Restore a backup that has only the archive, whose logs are now in the object store."""
    old = read_state(source)
    first = cluster.nodes[0]
    logs = [
        replace(it, holders=(STORE + STORE_NAME,)) for it in old.logs if it.phase is Phase.CLOSED
    ]
    view = SnapshotView(
        index=old.index,
        revision=old.revision,
        now_ms=old.now_ms,
        sandboxes=(),
        nodes=(),
        requests=(),
        command_version=old.command_version,
        logs=logs,
        parts=old.parts,
    )
    SnapshotStore(first.directory / "backup").write(old.index, encode_snapshot(view))
    (backup,) = first.directory.glob("backup/*.snapshot")
    restore(backup, first.data, first.name, first.raft, first.api)
    for node in cluster.nodes:
        node.flags = tuple(it for it in node.flags if not it.startswith("--bootstrap"))
        shutil.copytree(source / _INDEX, node.data / _INDEX, copy_function=_copy_index_file)


def _copy_index_file(source: str, target: str) -> None:
    # Parts never change, but the database does.
    if Path(source).name.startswith("log-"):
        with contextlib.suppress(OSError):
            return os.link(source, target)
    with Path(shutil.copyfile(source, target)).open("rb") as file:
        os.fsync(file.fileno())  # or the first commits would wait for it
    return None
