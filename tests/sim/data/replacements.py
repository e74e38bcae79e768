"""All that the simulation replaces inside the real code: clocks, threads, sockets and bytes."""

import contextlib
import copy
import functools
import json
import sys
from collections.abc import Iterator
from datetime import datetime
from types import ModuleType
from types import SimpleNamespace as Fake

from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.sandboxes.history.changed_paths import ChangedPaths
from prism_contract.threads import join
from tests.sim.data import channels, disk, outside, processes, system_calls
from tests.sim.plane.loop import VirtualSecrets, VirtualTime

_DISK = Fake(f_blocks=1 << 30, f_bavail=1 << 30, f_frsize=4096, f_files=0)


def _do_nothing(*_: object) -> None:
    pass


class _Fetcher(Fetcher):
    """Has no socket for chunk servers."""

    __enter__ = __exit__ = _do_nothing


def _replacements(
    loop: processes.ProcessLoop, registry: outside.Registry
) -> dict[str, dict[str, object]]:
    """Return the new values of global names, by the beginning of the names of their modules."""
    random = loop.random
    time = VirtualTime(loop)
    return {
        "prism_": {"time": time, "random": random},
        "prism_contract.names": {"os": Fake(urandom=random.randbytes)},
        "prism_contract.image_names": {"secrets": VirtualSecrets(random)},
        "prism_control.calls.leader_memory": {"secrets": VirtualSecrets(random)},
        "prism_control.data.histories.steps": {
            "_STEP_SNAPSHOT_TTL_MS": 5000,
        },
        "prism_control.data.histories.sharing": {"secrets": VirtualSecrets(random)},
        # Only layers with one or two files are loaded before the start.
        "prism_agent.api.step_snapshots": {"_EAGER_BYTES": 12},
        "prism_control.data.histories.drafts": {"secrets": VirtualSecrets(random)},
        "prism_control.data.histories.log_keeper": {"secrets": VirtualSecrets(copy.copy(random))},
        "prism_control.data.histories.log_checks": {"_SEARCH_INTERVAL_MS": 2000},
        "prism_control.scheduler.logs": {
            "_CHECK_INTERVAL_MS": 20_000,
            "_DAMAGED_CHECK_INTERVAL_MS": 10_000,
        },
        "prism_control.data.replicator": {
            "uuid": Fake(uuid4=lambda: Fake(hex=random.randbytes(16).hex()))
        },
        "prism_agent.data.chunks.fetcher": {"threading": Fake(Condition=processes.Condition)},
        "prism_agent.data.content.accounts": {"os": Fake(statvfs=lambda _: _DISK)},
        "prism_agent.data.images.": {
            "os": Fake(geteuid=lambda: 0),
            "datetime": Fake(now=lambda zone: datetime.fromtimestamp(time.time(), zone)),
        },
        "prism_agent.data.logs.": {
            "ChannelPool": lambda _: channels.Channels(),
            "threading": Fake(Lock=processes.Lock, Condition=processes.Condition),
            "write_all": system_calls.write_all,
        },
        "prism_agent.data.logs.source": {
            "time": Fake(monotonic=time.monotonic, sleep=processes.sleep),
        },
        # No job may leave the process.
        "prism_agent.data.workers.runner": {"_shares": Fake(run=lambda _, work: work())},
        "prism_agent.sandboxes.": {
            "text_threads": Fake(run=lambda _, *call: join(loop.run_in_executor(None, *call))),
        },
        "prism_agent.data.logs.log": {"os": system_calls},
        "prism_agent.data.logs.new_chunks": {
            "os": system_calls,
            "Descriptor": lambda file: file,
            "_PACK_BYTES": 8,
            "_INLINE_BYTES_MAX": copy.copy(random).choice((0, 8)),
        },
        "prism_agent.data.logs.freeing": {"os": Fake(statvfs=lambda _: _DISK)},
        "prism_agent.data.logs.replica": {"os": system_calls},
        "prism_agent.sandboxes.history.writer": {
            "logger": Fake(exception=lambda *_, **__: loop.fail(sys.exception())),
        },
        "prism_agent.sandboxes.history.tracking": {
            "is_unchanged": lambda path, text: path.read_bytes() == text,
            "list_changed_paths": lambda *_: ChangedPaths([], is_complete=False),
        },
        "prism_agent.": {
            "ThreadPoolExecutor": processes.Threads,
            "prepare_workers": _do_nothing,
            # The network.
            "open_channel": channels.Channel,
            "Channels": channels.BlockingChannels,
            "Fetcher": _Fetcher,
            "zstandard": Fake(
                compress=lambda data, _: data, ZstdCompressor=lambda _: Fake(compress=bytes)
            ),
            "decompress": lambda data, _: data,
            "RegistryReader": lambda *_: registry,
            "RegistrySource": lambda *_: registry,
            "StoreSource": outside.FolderSource,
            "read_record": outside.Bucket.find,
            "write_folder": outside.Bucket.write_folder,
            "remove_folder": outside.Bucket.remove_folder,
            # Files.
            "write_atomically": disk.MemoryPath.write_bytes,
            "remove_tree": disk.MemoryPath.remove_tree,
            **dict.fromkeys(
                ("sync_path", "sync_directory", "check_space", "check_reserve"), _do_nothing
            ),
            # Layers.
            "ChunkStore": disk.Chunks,
            "Database": disk.Database,
            "BlobMounts": disk.Mounts,
            "Draft": disk.Draft,
            "IndexBuilder": disk.Draft,
            "index_layer": disk.index_layer,
            "LayerFiles": disk.Mounts,
            "Levels": disk.Levels,
            "Saver": disk.Saver,
            "DiskReader": disk.DiskReader,
            "read_level": disk.read_level,
            "save_tree": disk.save_tree,
            "check_kernel_directories": _do_nothing,
            "configure": lambda config, *_: json.loads(config),
        },
    }


@functools.cache
def _modules_with(prefix: str, name: str) -> list[ModuleType]:
    found = [it for key, it in sys.modules.items() if key.startswith(prefix) and name in vars(it)]
    assert found, f"no module {prefix}* has {name} any more"
    return found


@contextlib.contextmanager
def replaced(loop: processes.ProcessLoop, registry: outside.Registry) -> Iterator[None]:
    """Apply the replacements during the block."""
    with contextlib.ExitStack() as undo:
        for prefix, values in _replacements(loop, registry).items():
            for name, value in values.items():
                for module in _modules_with(prefix, name):
                    undo.callback(setattr, module, name, getattr(module, name))
                    setattr(module, name, value)
        yield
