"""References of objects: immutable saved data that is identified by an id.

A lease is SERIES-NUMBERxSALT, and the objects that are saved under it have the ids @LEASE-PART. The
random salt keeps a node from guessing an id, and from claiming a replica that it was never given.

In a reference, the id takes the place of a name: `evals.17//@…` or `snapshot://evals.17/@…`. No
valid name begins with @, so clients cannot write such a reference.
"""

import contextlib
import re
from collections.abc import Iterator
from typing import Final

from prism_contract.errors import NotFoundError, PrismError, WrongStateError
from prism_contract.image_names import SNAPSHOT, add_owner, split_owner, without_owner
from prism_contract.numerals import parse_integer

_ID: Final = re.compile(r"@([0-9a-f]{12}-[1-9][0-9]{0,15}(?:x[0-9a-f]{16})?)-[0-9]{1,4}")
#: Separates the name of a step from its prism.agent.v1.StepFiles, encoded in hexadecimal.
STEP_SEPARATOR: Final = "#"
#: Prefix of the name under which users see an image that is not in the catalogue.
_UNKNOWN_IMAGE: Final = "localhost/prism/unknown:"
#: Prefix of the name under which users see a snapshot that is not in the catalogue.
_UNKNOWN_SNAPSHOT: Final = f"{SNAPSHOT}unknown-"


def object_reference(owner: str, lease: str, part: int = 0, *, is_snapshot: bool = False) -> str:
    """Return the reference of an object that is saved under a lease."""
    return add_owner(owner, f"{SNAPSHOT if is_snapshot else ''}@{lease}-{part}")


def lease_of(reference: str) -> str:
    """Return the lease under which an object was saved; empty if the reference is a name."""
    match = _ID.fullmatch(reference.rpartition("/")[2])
    return match[1] if match else ""


def split_lease(lease: str) -> tuple[str, int]:
    """Return the series and the number of a lease; ("", 0) for an empty one."""
    series, _, rest = lease.partition("-")
    return series, parse_integer(rest.partition("x")[0] or "0")


def is_object(reference: str) -> bool:
    """Return whether a reference has the id of an object, and not a name."""
    return bool(lease_of(reference))


def unknown_name(reference: str) -> str:
    """Return the name under which users see an object that the catalogue does not know."""
    prefix = _UNKNOWN_SNAPSHOT if reference.startswith(SNAPSHOT) else _UNKNOWN_IMAGE
    return add_owner(split_owner(reference)[0], prefix + reference.rpartition("@")[2])


def unknown_reference(name: str) -> str:
    """Return the reference that was given to `unknown_name`; empty for other names."""
    owner, plain = split_owner(name)
    for prefix, scheme in ((_UNKNOWN_IMAGE, ""), (_UNKNOWN_SNAPSHOT, SNAPSHOT)):
        if plain.startswith(prefix):
            return add_owner(owner, f"{scheme}@{plain.removeprefix(prefix)}")
    return ""


def files_in_disk(subject: str) -> WrongStateError:
    """Return the error for the snapshot of a machine, where no machine can read its files."""
    return WrongStateError(
        f"the files of {subject} are in the disk of a virtual machine, which cannot be mounted, "
        "and which only a node with the runtime vm can read: use a step of its history instead, "
        "or commit the machine to an image",
        reason="FILES_IN_DISK",
    )


def no_step(sandbox_id: str, number: int, note: str = "") -> NotFoundError:
    """Return the error for a step that a history does not have."""
    text = f"sandbox {sandbox_id} has no step {number}: see `prismctl history`"
    return NotFoundError(text + (note and f"; {note}"), field="name", reason="SNAPSHOT_NOT_FOUND")


def replaced_mount(name: str) -> WrongStateError:
    """Return the error for a mount whose name no longer resolves to the mount's digest."""
    return WrongStateError(
        f"{without_owner(name)} is not the data that the original of this sandbox had mounted: "
        "to use the data that has this name now, mount it again at the same path",
        reason="MOUNT_REPLACED",
    )


def with_name(text: str, name: str) -> str:
    """Return a message for users, in which each object id is replaced by `name`."""
    return _ID.sub(lambda _: without_owner(name).removeprefix(SNAPSHOT), text)


@contextlib.contextmanager
def known_as(name: str) -> Iterator[None]:
    """Apply `with_name` to the message of a PrismError that the block raises."""
    try:
        yield
    except PrismError as error:
        error.message = with_name(error.message, name)
        error.args = (error.message,)
        raise


def stream_position(stream_id: str) -> int:
    """Return the number of a stream in its log, which ends its id. Raises a ValueError."""
    return abs(parse_integer(stream_id.rpartition(".")[2], signed=True))
