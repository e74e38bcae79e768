"""A recording on this node: its saved versions, and the responses that are not saved yet."""

import asyncio
import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final, TypeAlias, TypeVar

import msgspec
from prism.agent.v1 import downloads_pb2 as pb
from prism.image.v1 import image_pb2

from prism_agent.data.images.image import Image, OwnedName
from prism_agent.data.images.manifests import add_layer, config_of_rootfs, parse_config
from prism_agent.data.images.records import Layer
from prism_agent.data.images.store import ImageStore
from prism_agent.network.downloads import archive
from prism_agent.network.downloads.archive import Item, Listing, NoRecordingError, Recorded
from prism_agent.network.downloads.responses import (
    CachedResponse,
    ResponseCache,
    ResponseFailedError,
)
from prism_agent.turns import ProjectWork
from prism_contract.errors import QuotaExceededError, WrongStateError
from prism_contract.image_names import project_of_owner, split_owner
from prism_contract.threads import join
from prism_daemon_base.recording_gaps import FIELD, GAPS_MAX, Gap, read_gaps

#: Fetches the image of a version from other nodes. The image's data may be fetched later.
FetchVersion: TypeAlias = Callable[[pb.RecordingVersion], Awaitable[Image]]

#: From this number of layers on, a new layer also merges the small layers below it.
_LAYERS_MAX: Final = 16
#: If the response lists of a project's other recordings take this much memory on this node, no
#: further list is loaded.
_OTHERS_BYTES_MAX: Final = 4 * archive.LISTS_BYTES_MAX
#: Data that a thread reads at a time.
_READ_BYTES: Final = 1024 * 1024
_Result = TypeVar("_Result")


class Recording:
    """The responses of one recording.

    If two responses have the same key, the response that was saved first is used.

    Args:
        images: Stores the versions.
        answers: Stores the responses until they are saved.
        fetch: Gets versions from other nodes.
        project_recordings: Returns the recordings of its project on this node.
    """

    def __init__(
        self,
        images: ImageStore,
        answers: ResponseCache,
        fetch: FetchVersion,
        project_recordings: Callable[[], Iterable["Recording"]],
    ) -> None:
        self._of_project = project_recordings
        self._images = images
        self._answers = answers
        self._fetch = fetch
        #: The owner of the versions, which pays for reading them.
        self._owner = ""
        #: The images of the versions; None means that the leader has not named them yet.
        self.versions: list[Image] | None = None
        #: Whether some responses of the recording are only on lost nodes.
        self.is_incomplete = False
        #: The lists of the layers by blob id, oldest first.
        self._listings: dict[str, Listing] = {}
        #: The total size of these lists, including those that are being read.
        self.listed_bytes = 0
        #: The digests of the last versions that were not a valid recording, and the error. Without
        #: this cache, each request would read them again.
        self._damaged: tuple[list[str], str] | None = None
        #: The responses that are not saved yet, by key. This object pins them.
        self.unsaved: dict[str, CachedResponse] = {}
        #: Requests that could not be recorded: saved in a version, and not saved yet.
        self._gaps: set[Gap] = set()
        self.unsaved_gaps: set[Gap] = set()
        #: Held while the versions change, or are extended.
        self._lock = asyncio.Lock()

    def find(self, key: str) -> Recorded | None:
        """Return the saved response with this key, or None."""
        matches = (listing.answers.get(key) for listing in self._listings.values())
        return next(filter(None, matches), None)

    def add(self, answer: CachedResponse) -> None:
        """Keep a complete response until it is saved in a version."""
        key = answer.label.key
        if key in self.unsaved and self.unsaved[key].has_failed:
            self.discard_unsaved([key])
        if key in self.unsaved or self.find(key):
            self._answers.drop(answer)
        else:
            self._answers.acquire(answer)
            self.unsaved[key] = answer

    def add_gap(self, gap: Gap) -> Gap | None:
        """Keep a gap until it is saved in a version.

        Return the stored form of the gap, or None if it is a duplicate or there are too many.
        """
        gap = gap.cleaned()
        count = len(self._gaps) + len(self.unsaved_gaps)
        if count >= GAPS_MAX // 2:  # one host that fails must not hide the others
            gap = Gap(gap.text)
        if count >= GAPS_MAX or gap in self._gaps or gap in self.unsaved_gaps:
            return None
        self.unsaved_gaps.add(gap)
        return gap

    def _unfilled_gaps(self, gaps: set[Gap]) -> set[Gap]:
        """Return the gaps for which no response has arrived, as many as a version can list."""
        unfilled = (it for it in gaps if it.key not in self.unsaved and not self.find(it.key))
        return set(sorted(unfilled, key=lambda it: (it.key, it.text))[:GAPS_MAX])

    def discard_unsaved(self, keys: Sequence[str]) -> None:
        """Remove some unsaved responses."""
        for answer in map(self.unsaved.pop, keys):
            self._answers.drop(answer)
            self._answers.release(answer)

    async def read(self, recorded: Recorded, start: int, end: int) -> AsyncGenerator[bytes, None]:
        """Yield a part of a body. Raises a PrismError or an OSError if it cannot be read."""
        end = recorded.size if end < 0 else min(end, recorded.size)
        with self._images.content.lease() as lease:
            lease.hold(recorded.blob_id)
            for position in range(start, end, _READ_BYTES):
                step = self._read(recorded, position, min(position + _READ_BYTES, end))
                for data in await self._in_thread(partial(list[bytes], step)):
                    yield data

    async def _in_thread(self, step: Callable[[], _Result]) -> _Result:
        """Run a function that may wait for other nodes, within the owner's share of the threads."""
        work = ProjectWork(project_of_owner(self._owner))
        async with self._images.loader.turn(self._owner):
            return await join(self._images.loader.run(work.run, step), work.stop)

    def _read(self, recorded: Recorded, start: int, end: int) -> Iterator[bytes]:
        fetcher = self._images.fetcher
        blob = fetcher.open(recorded.blob_id)
        yield from archive.read_part(fetcher, blob, recorded.position + start, end - start)

    async def load(self, versions: Sequence[pb.RecordingVersion]) -> None:
        """Use the versions that the leader has named.

        Raises:
            PrismError: A version cannot be fetched or read.
        """
        if not self._is_loaded(versions):
            async with self._lock:
                await self._load(versions)

    def _is_loaded(self, versions: Sequence[pb.RecordingVersion]) -> bool:
        wanted = [each.digest for each in versions]
        return self.versions is not None and [each.digest for each in self.versions] == wanted

    async def _load(self, versions: Sequence[pb.RecordingVersion]) -> None:
        if self._is_loaded(versions):
            return
        digests = [each.digest for each in versions]
        if self._damaged is not None and self._damaged[0] == digests:
            raise NoRecordingError(self._damaged[1])
        try:
            self.versions, self._listings, self._gaps = await self._read_lists(versions)
        except NoRecordingError as error:
            self._damaged = digests, error.message
            raise
        finally:
            self.listed_bytes = _size_of(self._listings)
        self.discard_unsaved([key for key in self.unsaved if self.find(key)])
        self.unsaved_gaps -= self._gaps

    async def _read_lists(
        self, versions: Sequence[pb.RecordingVersion]
    ) -> tuple[list[Image], dict[str, Listing], set[Gap]]:
        images = []
        listings = dict[str, Listing]()
        gaps = set[Gap]()
        for version in versions:
            owner = self._owner = split_owner(version.reference)[0]
            image = self._images.load(version.digest, owner) or await self._fetch(version)
            if image.content_digest != version.content_digest:
                raise WrongStateError(
                    "data from another node does not match the catalogue's digest"
                )
            images.append(image)
            with self._images.keep(image):
                gaps.update(read_gaps(self._images.read_config(image)))
                for layer in self._images.record(image).layers:
                    remaining_bytes = archive.LISTS_BYTES_MAX - _size_of(listings)
                    if (listing := self._listings.get(layer.blob)) is None:
                        self._check_memory_limit()
                        listing = await self._in_thread(
                            partial(self._list, layer.blob, remaining_bytes)
                        )
                        self._check_memory_limit()  # others may have been read meanwhile
                    listings[layer.blob] = listing
                    self.listed_bytes = max(self.listed_bytes, _size_of(listings))
        return images, listings, gaps

    def _check_memory_limit(self) -> None:
        if sum(it.listed_bytes for it in self._of_project() if it is not self) >= _OTHERS_BYTES_MAX:
            raise QuotaExceededError(
                "the project uses too many large recordings on this node: use fewer at a time"
            )

    def _list(self, blob_id: str, bytes_max: int) -> Listing:
        fetcher = self._images.fetcher
        blob = fetcher.open(blob_id)

        def read(start: int, size: int) -> bytes:
            return b"".join(archive.read_part(fetcher, blob, start, size))

        return archive.read_list(blob_id, read, blob.index.content_bytes, bytes_max)

    async def extend(self, request: pb.ExtendRecordingRequest) -> image_pb2.Image | None:
        """Store a version with all responses and gaps.

        Return None if the request has a single base that already contains them.

        Raises:
            PrismError: The version cannot be stored.
        """
        async with self._lock:
            await self._load(request.bases)
            self.discard_unsaved([key for key, each in self.unsaved.items() if each.has_failed])
            gaps = self._unfilled_gaps(self._gaps | self.unsaved_gaps)
            self.unsaved_gaps &= gaps
            if len(request.bases) == 1 and not self.unsaved and not self.unsaved_gaps:
                return None
            name = OwnedName.parse(request.reference)
            store = self._images
            async with store.begin(name, request.size_bytes_max) as transfer:
                layers: list[Layer] = []
                if self.versions:
                    record = store.record(self.versions[0])
                    transfer.borrow(record)
                    layers += record.layers
                items = self._take_items(layers)
                transfer.sizes.update((each.blob, each.size_bytes) for each in layers)
                try:
                    if items or not layers:
                        write = partial(archive.write_layer, items)
                        layers.append(await store.transfers.store(transfer, write))
                except ResponseFailedError:
                    raise WrongStateError("an answer was damaged on the disk") from None
                config = config_of_rootfs(layers[0].digest)
                for each in layers[1:]:
                    config = add_layer(config, each.digest)
                text = json.dumps(config | {FIELD: sorted(gaps)})
                stored = await store.save(transfer, parse_config(str(name), text.encode()), layers)
        return image_pb2.Image(
            digest=stored.image.digest,
            content_digest=stored.content_digest,
            size_bytes=stored.size_bytes,
            config_json=text,
        )

    def _take_items(self, layers: list[Layer]) -> list[Item]:
        """Return the responses for a new layer, and remove the layers that it merges."""
        items = {
            key: Item(
                key,
                msgspec.json.encode(each.head),
                each.size_bytes,
                partial(each.read_stored, 0, each.size_bytes),
            )
            for key, each in self.unsaved.items()
            if each.head is not None
        }
        if len(layers) >= _LAYERS_MAX:
            # A response is rewritten only if the merged layer is at least 50 % larger.
            size_bytes = layers.pop().size_bytes
            while layers and (len(layers) >= _LAYERS_MAX or layers[-1].size_bytes < 2 * size_bytes):
                size_bytes += layers.pop().size_bytes
        unmerged_blobs = {each.blob for each in layers}
        for blob_id, listing in self._listings.items():
            for key, each in () if blob_id in unmerged_blobs else listing.answers.items():
                if self.find(key) is each:
                    read = partial(self._read, each, 0, each.size)
                    items[key] = Item(key, each.head_json, each.size, read)
        item_list = list(items.values())
        listed_bytes = sum(self._listings[each].size_bytes for each in unmerged_blobs)
        if listed_bytes + len(archive.encode_list(item_list)) > archive.LISTS_BYTES_MAX:
            raise QuotaExceededError("it has too many responses: use several recordings")
        return item_list


def _size_of(listings: dict[str, Listing]) -> int:
    return sum(each.size_bytes for each in listings.values())
