"""Translates between the user ids in a sandbox and those on the host."""

import os
from typing import Final

from prism_agent.runtime.id_ranges import ids_of_sandbox
from prism_contract.errors import InvalidArgumentError
from prism_formats.archive.unpack import Owners

#: The id that a sandbox sees if the owner of a file is not mapped into it.
_NOBODY: Final = 65_534


class SandboxIds:
    """The user and group ids of a sandbox.

    Args:
        first: Host id of the sandbox's root; 0 means that the ids need no translation.
    """

    def __init__(self, first: int) -> None:
        self._ranges = ids_of_sandbox(first) if first else ((0, 0, 2**32 - 1),)
        self._on_host = [range(host, host + count) for _, host, count in self._ranges]

    def of_file(self, status: os.stat_result) -> tuple[int, int]:
        """Return the owner of a file, as processes in the sandbox see it."""
        return self.of_id(status.st_uid), self.of_id(status.st_gid)

    def owns(self, status: os.stat_result) -> bool:
        """Return whether both the user and the group of a file are mapped into the sandbox."""
        user = status.st_uid
        group = status.st_gid
        if user in self._on_host[0] and group in self._on_host[0]:  # nearly all files
            return True
        return all(any(each in ids for ids in self._on_host) for each in (user, group))

    def of_id(self, host_id: int) -> int:
        """Return a single id, as processes in the sandbox see it."""
        for inside, host, count in self._ranges:
            if host <= host_id < host + count:
                return inside + host_id - host
        return _NOBODY

    def to_host_id(self, inside_id: int) -> int:
        """Return the host's id for an id in the sandbox."""
        for inside, host, count in self._ranges:
            if inside <= inside_id < inside + count:
                return host + inside_id - inside
        # Another id would belong to another sandbox, or to the host.
        raise InvalidArgumentError(
            f"its owner has the id {inside_id}, which this sandbox does not have"
        )

    def owners(self, user: tuple[int, int], *, keep: bool) -> Owners:
        """Return the function and settings that choose the owners of an archive's files.

        Args:
            user: User and group id of the sandbox's user.
            keep: Whether files belong to the users that the archive names.
        """
        if keep:
            return Owners(
                lambda entry: (self.to_host_id(entry.uid), self.to_host_id(entry.gid)),
                are_kept=True,
                id_of=self.to_host_id,
            )
        owner = self.to_host_id(user[0]), self.to_host_id(user[1])
        return Owners(lambda _: owner)
