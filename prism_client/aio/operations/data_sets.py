"""Uploads a data set, skipping the parts that the node already has."""

import itertools
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, NamedTuple

from prism.image.v1 import image_pb2 as pb

from prism_client.aio.connection import Connection, Reconnection
from prism_client.aio.streams.requests import RequestStream
from prism_client.data_sets.archive import Archive, Read, find_parts
from prism_client.data_sets.sources import Links, Source, open_source
from prism_client.errors import UnreachableError
from prism_client.failures import Deadline, error_of
from prism_contract.image_names import parse_image
from prism_contract.limits import CHUNK_BYTES_MAX, MIB
from prism_contract.reasons import has_trait
from prism_contract.rpc.status import RemoteError
from prism_contract.threads import run_in_thread
from prism_formats.archive.entry import END

#: Called with the number of bytes of the archive that are done, and with its total size.
OnProgress = Callable[[int, int], None]
#: A part of the archive: either its bytes, or a reference to data that the node already has.
_Piece = bytes | pb.ImportCopy

#: Maximum size of one read. With the parallel readers for S3, up to 128 MiB are in memory.
_READ_BYTES: Final = 4 * MIB
#: How often one import is resumed.
_RETRIES_MAX: Final = 3


class Imported(NamedTuple):
    """The result of an import: the data set, the bytes sent, and the bytes that were reused."""

    image: pb.Image
    sent_bytes: int
    unchanged_bytes: int


async def import_data_set(
    connection: Connection,
    source: str,
    image: str,
    node: str = "",
    on_progress: OnProgress = lambda _done, _total: None,
    *,
    shared: bool = False,
    links: Links = "inside",
) -> Imported:
    """Implement `AsyncImages.import_dir`. The import resumes after a broken connection."""
    parse_image(image)
    files = await run_in_thread(open_source, source, links)
    is_cancelled = threading.Event()
    listed = itertools.takewhile(lambda _: not is_cancelled.is_set(), files.list())
    archive = await run_in_thread(Archive, listed, stop=is_cancelled.set)
    reconnection = Reconnection(connection)
    retries_left = _RETRIES_MAX
    furthest_bytes = 0
    sent_bytes = 0

    def report(done_bytes: int, more_sent_bytes: int) -> None:
        nonlocal furthest_bytes, sent_bytes
        sent_bytes += more_sent_bytes
        # Only an attempt that gets further than the earlier ones resets the timeout.
        if done_bytes > furthest_bytes:
            furthest_bytes = done_bytes
            reconnection.reset()
        on_progress(done_bytes, archive.size_bytes)

    while True:
        try:
            prepared = await connection.call(
                lambda stubs: stubs.images.PrepareImport,
                pb.PrepareImportRequest(image=image, node=node, shared=shared),
            )
        except UnreachableError as error:
            await reconnection.wait_if_resuming(error)
            continue
        # Name the chosen node in retries, because a new leader would not know the choice.
        node = prepared.node
        pieces, bases = _plan(archive, prepared.bases)
        first = pb.ImportImageRequest(
            image=image, node=node, shared=shared, data_set_bytes=archive.size_bytes, bases=bases
        )
        try:
            answer = await _send(connection, first, _requests(_read_ahead(files, pieces)), report)
        except (RemoteError, UnreachableError) as error:
            if has_trait(error.reason, "import_resumes") and retries_left:
                retries_left -= 1
            else:
                await reconnection.wait(error)
            continue
        if answer.failures:
            raise error_of(answer.failures[0])
        return Imported(answer.images[0], sent_bytes, max(0, archive.size_bytes - sent_bytes))


def _plan(
    archive: Archive, bases: Sequence[pb.ImportBase]
) -> tuple[Iterator[_Piece | Read], list[str]]:
    """Return the pieces of an archive, and the ids of the bases from which some are copied."""
    locations = {
        part: (base.id, position)
        for base in bases
        for part, position in find_parts(base.head, base.size_bytes).items()
    }
    part_locations = [locations.get((part.key, part.size_bytes)) for part in archive.parts]

    def pieces() -> Iterator[_Piece | Read]:
        yield archive.beginning
        for part, place in zip(archive.parts, part_locations, strict=True):
            if place is None:
                yield from part.pieces(_READ_BYTES)
            else:
                yield pb.ImportCopy(base=place[0], offset=place[1], size_bytes=part.size_bytes)
        yield END

    return pieces(), sorted({place[0] for place in part_locations if place})


def _read_ahead(source: Source, pieces: Iterable[_Piece | Read]) -> Generator[_Piece, None, None]:
    """Yield pieces in their order, with the data of each read. Blocking."""
    if source.readers == 1:
        yield from (source.read(*each) if isinstance(each, Read) else each for each in pieces)
        return
    waiting: deque[_Piece | Future[bytes]] = deque()
    threads = ThreadPoolExecutor(source.readers, "prism-import")
    reads = 0
    try:
        for piece in itertools.chain(pieces, [None]):
            if isinstance(piece, Read):
                waiting.append(threads.submit(source.read, *piece))
                reads += 1
            elif piece is not None:
                waiting.append(piece)
            while waiting and (piece is None or reads >= source.readers or not reads):
                oldest = waiting.popleft()
                if isinstance(oldest, Future):
                    reads -= 1
                yield oldest.result() if isinstance(oldest, Future) else oldest
    finally:
        threads.shutdown(wait=False, cancel_futures=True)


def _requests(pieces: Iterable[_Piece]) -> Iterator[pb.ImportImageRequest]:
    """Yield the import requests that carry the pieces. Blocking."""
    data = bytearray()
    for piece in pieces:
        if isinstance(piece, pb.ImportCopy):
            yield pb.ImportImageRequest(data=bytes(data), copy=piece)
            data.clear()
            continue
        data += piece
        while len(data) >= CHUNK_BYTES_MAX:
            yield pb.ImportImageRequest(data=bytes(data[:CHUNK_BYTES_MAX]))
            del data[:CHUNK_BYTES_MAX]
    yield pb.ImportImageRequest(data=bytes(data))


async def _send(
    connection: Connection,
    first: pb.ImportImageRequest,
    requests: Iterator[pb.ImportImageRequest],
    report: Callable[[int, int], None],
) -> pb.ImportImageResponse:
    link = await connection.connect(Deadline(connection.timeout_s))
    call = RequestStream(connection, link, link.stubs.images.ImportImage())
    done_bytes = 0
    try:
        request: pb.ImportImageRequest | None = first
        while request is not None and await call.write(request):
            done_bytes += len(request.data) + request.copy.size_bytes
            report(done_bytes, len(request.data))
            request = await run_in_thread(lambda: next(requests, None))
        response: pb.ImportImageResponse = await call.finish()
        return response
    finally:
        call.cancel()
