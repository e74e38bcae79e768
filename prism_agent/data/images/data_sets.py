"""Stores a data set while a client sends its archive.

The client leaves out the parts that this node has in a *base*: the archive of the last version, or
the beginning of an import that was interrupted. This node only copies ranges of bytes. It does not
know which files are in them, and indexes the whole archive like any other layer.
"""

import asyncio
import concurrent.futures
import contextlib
import errno
import itertools
import json
from collections.abc import AsyncIterator, Generator, Iterable, Iterator
from dataclasses import replace
from typing import Final

import msgspec
from prism.image.v1.image_pb2 import ImportBase, ImportCopy, ImportImageRequest

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.images.errors import ImportBaseGoneError, ImportBrokenError
from prism_agent.data.images.image import OwnedName, StoredImage
from prism_agent.data.images.imports import stored_as
from prism_agent.data.images.manifests import config_of_data_set, parse_config
from prism_agent.data.images.records import Layer
from prism_agent.data.images.store import ImageStore
from prism_agent.data.images.transfers import Transfer
from prism_agent.data.workers.stopping import on_stop
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import IMPORT_BASES_MAX, IMPORT_HEAD_BYTES
from prism_contract.threads import run_in_thread

#: Idle timeout: a client that sends nothing for this long loses its worker. It can resume later.
_IDLE_TIMEOUT_S: Final = 300.0


async def find_bases(store: ImageStore, reference: str, last_version: str) -> list[ImportBase]:
    """Return the bases for an import. The references come from PrepareImport, with owners."""
    name = OwnedName.parse(reference)
    store.check_usable(name)
    layers = [store.spare.find(name.owner, _spare_key(name))]
    if last_version and (last := store.get(last_version)) is not None:
        record = store.record(last.image)
        layers += record.layers[:1] if store.is_intact(record) else ()

    def describe(blob_id: str) -> ImportBase:
        blob = store.chunks.open(blob_id)
        size_bytes = blob.index.content_bytes
        head = b"".join(_read(blob, 0, min(size_bytes, IMPORT_HEAD_BYTES)))
        return ImportBase(id=blob_id, size_bytes=size_bytes, head=head)

    bases = []
    for layer in filter(None, layers):
        with contextlib.suppress(OSError):  # it was removed meanwhile, or is damaged
            bases.append(await run_in_thread(describe, layer.blob))
    return bases


async def receive(
    store: ImageStore, first: ImportImageRequest, requests: AsyncIterator[ImportImageRequest]
) -> StoredImage:
    """Store the data set of an ImportImage call.

    Raises:
        InvalidArgumentError: A request is invalid.
        ImageError: The archive cannot be used or stored, or has not arrived completely.
    """
    name = OwnedName.parse(first.image)
    if first.data_set_bytes < 0 or first.rootfs or len(first.bases) > IMPORT_BASES_MAX:
        raise InvalidArgumentError(
            f"data_set_bytes: must be above 0, without rootfs, and with up to {IMPORT_BASES_MAX} "
            "bases",
            field="data_set_bytes",
        )
    spare = store.spare
    key = _spare_key(name)

    async def keep_beginning(beginning: Layer) -> None:
        earlier = spare.find(name.owner, key)
        # This attempt may have ended before it copied all data of the earlier attempt.
        is_useful = earlier and earlier.blob in first.bases
        if not (earlier and is_useful and earlier.size_bytes > beginning.size_bytes):
            await spare.add(name.owner, msgspec.structs.replace(beginning, digest=key))
            await store.content.collector.collect([earlier.blob] if earlier else [])

    async with store.begin(stored_as(name, first.lease, 0), first.size_bytes_max) as transfer:
        # Check the quota now, not after hours of uploading.
        transfer.check_quota(first.data_set_bytes)
        store.content.accounts.check_size(first.data_set_bytes)
        _hold_bases(store, transfer, name, first.bases)
        bases = {each: await run_in_thread(store.chunks.open, each) for each in first.bases}
        transfer.on_break = keep_beginning
        loop = asyncio.get_running_loop()
        layer = await store.transfers.store(
            transfer, lambda: _archive(name, first, _in_thread(loop, requests), bases)
        )
        config = parse_config(str(name), json.dumps(config_of_data_set(layer.digest)).encode())
        # Keep the layer for a retry, because the save is slow and can also be cancelled.
        await keep_beginning(layer)
        stored = await store.save(transfer, config, [layer])
        spare.remove(name.owner, key)
    return replace(stored, references=(name.reference,))


def _spare_key(name: OwnedName) -> str:
    """Return the key that replaces the digest for the spare layer of an interrupted import."""
    return f"import of {name}"


def _hold_bases(
    store: ImageStore, transfer: Transfer, name: OwnedName, blob_ids: Iterable[str]
) -> None:
    """Pin the bases of an import, and charge them to the project's share.

    The project can remove their images meanwhile, and can make the import last forever.

    Raises:
        ImportBaseGoneError: The project may not read a base, or this node lacks some of its chunks.
    """
    images = (it for it in store.records() if it.is_complete and it.names_of(name.owner))
    own = store.retention.spaces(layer for each in images for layer in each.layers)
    spare = store.spare.find(name.owner, _spare_key(name))
    for blob_id in blob_ids:
        if blob_id in own:
            transfer.lease.spaces[blob_id] = own[blob_id]
        elif spare is not None and blob_id == spare.blob:
            transfer.spare_bytes = spare.disk_bytes
        else:  # an id grants no access to the data of another project
            raise ImportBaseGoneError(name)
        transfer.lease.hold(blob_id)


def _in_thread(
    loop: asyncio.AbstractEventLoop, requests: AsyncIterator[ImportImageRequest]
) -> Iterator[ImportImageRequest]:
    """Return a blocking iterator over a call's requests. It ends if the work is cancelled."""
    stopped = concurrent.futures.Future[ImportImageRequest | None]()
    on_stop(lambda: stopped.set_result(None))

    async def take() -> ImportImageRequest | None:
        return await anext(requests, None)

    def wait() -> ImportImageRequest | None:
        next_request = asyncio.run_coroutine_threadsafe(take(), loop)
        concurrent.futures.wait(
            (next_request, stopped), _IDLE_TIMEOUT_S, concurrent.futures.FIRST_COMPLETED
        )
        return None if next_request.cancel() else next_request.result()

    return iter(wait, None)


def _archive(
    name: OwnedName,
    first: ImportImageRequest,
    requests: Iterator[ImportImageRequest],
    bases: dict[str, Blob],
) -> Generator[bytes, None, None]:
    """Yield the archive that some requests describe. Blocking."""
    remaining_bytes = first.data_set_bytes
    for request in itertools.chain([first], requests):
        remaining_bytes -= len(request.data) + request.copy.size_bytes
        if remaining_bytes < 0:
            raise InvalidArgumentError("data: there is more than data_set_bytes", field="data")
        yield request.data
        if request.HasField("copy"):
            yield from _copy(request.copy, bases)
    # An archive that ends after any of its files would look complete.
    if remaining_bytes:
        raise ImportBrokenError(name)


def _copy(copy: ImportCopy, bases: dict[str, Blob]) -> Iterator[bytes]:
    blob = bases.get(copy.base)
    if blob is None or not 0 <= copy.offset <= copy.offset + copy.size_bytes <= (
        blob.index.content_bytes
    ):
        raise InvalidArgumentError("copy: the range is not within a base", field="copy")
    return _read(blob, copy.offset, copy.size_bytes)


def _read(blob: Blob, start: int, size_bytes: int) -> Iterator[bytes]:
    for number, offset, part_bytes in blob.index.in_stream(start, size_bytes):
        if (data := blob.read(number)) is None:
            raise OSError(errno.EIO, "its last version is damaged: remove that with `image rm`")
        yield data[offset : offset + part_bytes]
