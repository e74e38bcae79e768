"""The limit of the content store, and each project's share of it."""

import contextlib
import errno
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.content.kind import Charge, Kind
from prism_agent.data.content.leases import Lease, Leases
from prism_agent.storage.directory import RESERVE_FRACTION, bytes_above_reserve
from prism_contract.image_names import SHARED, project_of_owner
from prism_contract.limits import MIB, project_limit
from prism_daemon_base.limit_use import LimitUse, fullest

#: Prefix of a `Charge.key` for a part of a blob. It does not count beside the whole blob.
PART_OF: Final = "part of "
#: Owners whose share is unlimited. Most clusters have only the default project.
_UNLIMITED_OWNERS: Final = ("", SHARED)
#: A share is checked each time that its project has added this fraction of the limit, because a
#: check looks at all sandboxes, images and snapshots.
_SHARE_STEP: Final = 1 / 256


class Accounts:
    """Counts what the collector cannot remove. Checks raise an OSError with ENOSPC or EDQUOT.

    Args:
        chunks: The chunks.
        leases: Their `spaces` count.
        kinds: Their `charges` count.
        limit_bytes: The disk space of the store; None means two thirds of the disk.
    """

    def __init__(
        self, chunks: ChunkStore, leases: Leases, kinds: Collection[Kind], limit_bytes: int | None
    ) -> None:
        self._chunks = chunks
        self._leases = leases
        self._kinds = kinds
        disk = os.statvfs(chunks.directory)
        self.limit_bytes = limit_bytes or disk.f_blocks * disk.f_frsize * 2 // 3
        #: By owner: what it has added since its share was last found sufficient.
        self._unchecked_bytes = Counter[str]()
        #: The owner and the size of each open `scratch` context.
        self._scratch: dict[object, tuple[str, int]] = {}
        #: The last result of `limit_use`.
        self._use = LimitUse("store")
        #: The monotonic time at which that result expires.
        self._use_until_s = 0.0

    # ── thread-safe ──

    def over_limit(self, more_bytes: int) -> int:
        """Return how much must be freed, so that more data stays within the limit."""
        return max(0, self._chunks.used_bytes + more_bytes - self.limit_bytes)

    def over_reserve(self, more_bytes: int) -> int:
        """Return how much must be freed, so that more data leaves the disk's reserve free."""
        disk = os.statvfs(self._chunks.directory)
        # Some file systems, such as Btrfs, have no fixed number of files.
        is_low_on_inodes = disk.f_files and disk.f_favail < disk.f_files * RESERVE_FRACTION
        return max(MIB if is_low_on_inodes else 0, more_bytes - bytes_above_reserve(disk))

    def shortage(self, more_bytes: int) -> int:
        """Return how much must be freed, so that more data fits."""
        return max(self.over_limit(more_bytes), self.over_reserve(more_bytes))

    def check_room(self, more_bytes: int) -> None:
        """Check that there is no `shortage`."""
        self.check_size(self._chunks.used_bytes + more_bytes)
        if self.over_reserve(more_bytes):
            text = "the node's disk has no space left: free some, or use another node"
            raise OSError(errno.ENOSPC, text)

    def check_size(self, size_bytes: int) -> None:
        """Check that a size is within the limit."""
        if size_bytes > self.limit_bytes:
            raise OSError(
                errno.ENOSPC,
                f"it needs more space than the node's store has ({self.limit_bytes >> 20} MiB): "
                "use `prismctl image rm` or `prismctl snapshot rm`, or raise --store-disk",
            )

    def charge(self, lease: Lease, size_bytes: int, key: str = "") -> bool:
        """Set one of the `spaces` of a lease. Return whether `check_share` is due."""
        key = key or f"lease {id(lease)}"
        more_bytes = size_bytes - lease.spaces.get(key, 0)
        lease.spaces[key] = size_bytes
        if lease.owner in _UNLIMITED_OWNERS or more_bytes <= 0:
            return False
        self._unchecked_bytes[lease.owner] += more_bytes
        return self._unchecked_bytes[lease.owner] > _SHARE_STEP * self.limit_bytes

    @contextlib.contextmanager
    def scratch(self, owner: str) -> Iterator[Callable[[int], None]]:
        """Return a check that takes the current size of an archive that is being imported.

        The archives of a project are outside of the store, and may together be as large as it.
        """
        key = object()

        def check(size_bytes: int) -> None:
            self._scratch[key] = owner, size_bytes
            if owner not in _UNLIMITED_OWNERS:
                size_bytes = sum(size for it, size in self._scratch.copy().values() if it == owner)
            self.check_size(size_bytes)

        try:
            yield check
        finally:
            self._scratch.pop(key, None)

    # ── on the event loop ──

    def check_fits(self, spaces: Mapping[str, int]) -> None:
        """Check that data which is fetched later will fit beside all that cannot be removed."""
        self.check_size(self._total([*self._charges(), *_to_charges("", spaces)]))

    def check_share(self, owner: str, spaces: Mapping[str, int]) -> None:
        """Check that a project stays within `project_limit` if it also keeps the given data.

        Data that two projects have counts for both, so a refusal does not tell who else has it.
        """
        if owner in _UNLIMITED_OWNERS:
            return
        charges = self._charges()
        new = _to_charges(owner, spaces)
        if {it.key for it in new} <= {it.key for it in charges if it.owner in (owner, SHARED)}:
            return
        shared = {each.key for each in charges if each.owner == SHARED}
        charges += self._leased()
        own = [it for it in (*charges, *new) if it.owner == owner and it.key not in shared]
        others = [each for each in charges if each.owner != owner]
        if self._total(own) > project_limit(self.limit_bytes, self._total(others)):
            raise OSError(
                errno.EDQUOT,
                "the project has used up its share of the node's store: delete sandboxes, use "
                "`prismctl image rm` or `prismctl snapshot rm`, or raise --store-disk",
            )
        self._unchecked_bytes.pop(owner, None)

    def limit_use(self) -> LimitUse:
        """Return the use of the store or of the largest project's share, whichever is fuller."""
        now_s = time.monotonic()
        cpu_s = time.thread_time()
        if now_s < self._use_until_s:
            return self._use
        charges = {*self._charges(), *self._leased()}
        sizes = Counter[str]()
        shared = {it.key for it in charges if it.owner == SHARED}
        limited = [it for it in charges if not (it.owner in _UNLIMITED_OWNERS or it.key in shared)]
        for each in {(it.owner, it.key): it for it in limited}.values():
            sizes[each.owner] += each.size_bytes
        uses = [LimitUse("store", self._total(charges), self.limit_bytes)]
        for owner, _ in sizes.most_common(1):
            own = self._total([it for it in limited if it.owner == owner])
            others = self._total([it for it in charges if it.owner != owner])
            share = project_limit(self.limit_bytes, others)
            uses.append(LimitUse("store", own, share, project_of_owner(owner)))
        # With thousands of snapshots, this still takes only a 500th of the agent's time.
        self._use = fullest(uses)
        self._use_until_s = now_s + 500 * (time.thread_time() - cpu_s)
        return self._use

    def _charges(self) -> list[Charge]:
        return [charge for kind in self._kinds for charge in kind.charges()]

    def _leased(self) -> list[Charge]:
        return [charge for it in self._leases.all() for charge in _to_charges(it.owner, it.spaces)]

    def _total(self, charges: Collection[Charge]) -> int:
        """Return an upper bound for the space of some data when all of it is here."""
        parts = {PART_OF + each.key for each in charges}
        counted = [each for each in charges if each.key not in parts]
        sizes = {each.key: each.size_bytes for each in counted}
        stored_bytes = sum({it.key: it.size_bytes for it in counted if it.is_stored}.values())
        # Different blobs can share chunks too, such as the versions of a data set.
        return sum(sizes.values()) - max(0, stored_bytes - self._chunks.used_bytes)


def _to_charges(owner: str, spaces: Mapping[str, int]) -> list[Charge]:
    return [Charge(owner, *each) for each in dict(spaces).items()]  # a thread may add to them
