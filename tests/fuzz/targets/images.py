"""Archives, layers, indexes, manifests and configurations of images."""

import contextlib
import io
import itertools
import json
import tempfile
from pathlib import Path

from prism_agent.data.chunks.blob import Index
from prism_agent.data.chunks.disks import DiskBlob
from prism_agent.data.images import manifests
from prism_agent.data.images.worker import layers, tasks
from prism_agent.data.images.worker.protocol import UnreadableError
from prism_contract.errors import PrismError

_SIZE_MAX = 4 << 20


def run(data: bytes) -> None:
    with tempfile.TemporaryFile() as file, contextlib.suppress(PrismError, UnreadableError):
        file.write(data)
        file.flush()
        file.seek(0)
        tasks.list_images(file)
    for task in (layers.index_layer, layers.list_layer):
        with contextlib.suppress(UnreadableError):
            # The agent ends a worker whose output is too large.
            if sum(map(len, itertools.islice(layers.decompress(io.BytesIO(data)), 20))) < _SIZE_MAX:
                assert list(task(io.BytesIO(data)))[-1] == bytes(4)
    with contextlib.suppress(ValueError):
        manifests.choose_manifest(manifests.parse_manifest(data))
    with contextlib.suppress(ValueError, IndexError):
        index = Index(data)
        index.check()
        assert all(0 <= at <= 4096 - size for at, _, _, size in index.on_device(0, 4096))
    with contextlib.suppress(ValueError):
        disk = DiskBlob(Path("disk"), data)
        assert all(offset < disk.index.device_bytes for offset in disk.offsets)
    with contextlib.suppress(PrismError):
        config = manifests.parse_config("image", data).settings
        assert config.working_directory[:1] in ("", "/")
        assert "\0" not in "".join((*config.command, *config.entrypoint, config.user))
    request = {"base": data.decode(errors="replace"), "changes": ["ENV A=1"], "settings": ""}
    # These errors end only the worker process.
    with contextlib.suppress(
        PrismError, ValueError, RecursionError, LookupError, TypeError, AttributeError
    ):
        tasks.configure(io.BytesIO(json.dumps(request).encode()))
