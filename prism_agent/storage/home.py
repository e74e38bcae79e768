"""Tells the data directory of a node from its copies, such as in a machine image.

The agent decides before it touches a sandbox, so the result depends neither on the leader nor on
whether the original runs. Only an operator moves a node: `--take-over` changes the directory and
exits, so that the flag cannot stay in the settings of an image. A copy never deletes its data,
which may be the only disk of a dead machine.
"""

import contextlib
import hashlib
import os
import secrets
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from prism_agent.storage.journal import boot_id
from prism_contract.addresses import parse_address
from prism_contract.errors import StartupError
from prism_daemon_base.files import write_atomically

#: The kernel's `addr_assign_type` of a MAC address that the hardware has brought.
_PERMANENT_MAC: Final = "0"


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """Where a data directory is.

    Attributes:
        hardware: Ids that a reboot keeps, and a copy of the disk does not. Empty if unknown.
        boot_id: The boot of the machine.
        lock: The file system and the inode of the directory's lock. A reboot may change them.
        path: The network namespace and the path. They stay if the directory gets a larger disk.
        address: The address of the agent's API.
    """

    hardware: frozenset[str]
    boot_id: str
    lock: str
    path: str
    address: str

    def continues(self, before: "Place") -> bool:
        """Return whether this can be the same directory as `before`, and not a copy of it."""
        if self.boot_id == before.boot_id:
            return self.lock == before.lock or self.path == before.path
        if all(parse_address(it.address, "--advertise").is_loopback for it in (self, before)):
            return True  # the whole cluster is on this machine, so it has no other copy
        return not (self.hardware and before.hardware) or bool(self.hardware & before.hardware)


class _Record(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file `home`. `Register` in agent.proto explains `id` and `takes_over`."""

    id: str
    takes_over: bool = False
    #: Where an agent has last used the directory; None if no agent has.
    place: Place | None = None


class Home:
    """The one place in which a node runs. The caller must hold the lock of the data directory.

    Attributes:
        lock_id: Equal for two processes only if they have held the same lock, so that the first one
            has ended. Empty until `enter`.
        generation: Grows while the node runs, so an older copy has a lower one. 0 until `enter`.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file = directory / "home"
        self._record = _Record(id="")
        self.lock_id = ""
        self.generation = 0

    @property
    def id(self) -> str:
        """The id by which the leader knows this home. Empty until `enter`."""
        return self._record.id

    @property
    def takes_over(self) -> bool:
        """Whether an operator has moved the node here, and no leader has accepted that yet."""
        return self._record.takes_over

    def enter(self, address: str) -> None:
        """Check that the directory is not a copy, and record where it is now.

        Args:
            address: The address of the agent's API.

        Raises:
            StartupError: The directory is a copy, or the file `home` cannot be read or written.
        """
        try:
            place = _find_place(self._directory, address)
            # A clone of a file system has the same id and the same inodes, but another device.
            device = (self._directory / "lock").stat().st_dev
            record = self._read()
            if record.place is not None and not place.continues(record.place):
                raise StartupError(
                    f"--data-dir: {self._directory} is a copy of the data of the node at "
                    f"{record.place.address}, and a node must not run twice. To add this machine "
                    f"({address}) as a new node, delete the directory, and use `prismctl invite "
                    "agent`. If the old machine is gone and this is its disk, run `prism-agent "
                    f"--take-over --data-dir={self._directory}` once"
                )
        except (msgspec.MsgspecError, OSError) as error:
            raise StartupError(
                f"--data-dir: {self._file}: {error}; if the file is damaged, run `prism-agent "
                f"--take-over --data-dir={self._directory}` once"
            ) from None
        self._record = replace(record, place=place)
        # Without the file, the leader refuses a node that has had one, and says what to do.
        with contextlib.suppress(msgspec.MsgspecError, OSError):
            stored = (self._directory / "generation").read_bytes()
            self.generation = msgspec.json.decode(stored, type=int)
        held_lock = f"{place.boot_id} {device} {place.lock}"
        self.lock_id = hashlib.sha256(held_lock.encode()).hexdigest()[:32]
        try:
            if self._record != record:
                self._write()
        except OSError as error:
            # An agent must start on a full disk, but the leader must not get an id that is lost.
            if record.place is None:
                raise StartupError(f"--data-dir: {self._file}: {error.strerror}") from None

    def take_over(self) -> None:
        """Make this directory the home of its node, in place of the directory that it came from.

        Raises:
            OSError: The file `home` cannot be written.
        """
        self._record = _Record(id=secrets.token_hex(8), takes_over=True)
        self._write()

    def advance(self) -> None:
        """Make all earlier copies of the directory outdated. Blocking. A full disk delays that."""
        with contextlib.suppress(OSError):
            following = self.generation + 1
            write_atomically(self._directory / "generation", b"%d" % following, durable=True)
            self.generation = following

    def confirm(self) -> None:
        """Record that a leader has accepted this home. After a failure, the next call retries."""
        before = self._record
        if before.takes_over:
            self._record = replace(before, takes_over=False)
            try:
                self._write()
            except OSError:
                self._record = before

    def _read(self) -> _Record:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=_Record)
        except FileNotFoundError:
            return _Record(id=secrets.token_hex(8))

    def _write(self) -> None:
        write_atomically(self._file, msgspec.json.encode(self._record), durable=True)


def _find_place(directory: Path, address: str) -> Place:
    lock = directory / "lock"
    return Place(
        hardware=hardware_ids(),
        boot_id=boot_id(),
        lock=f"{os.statvfs(lock).f_fsid} {lock.stat().st_ino}",
        path=f"{os.readlink('/proc/self/ns/net')} {os.fsencode(directory.resolve())!r}",
        address=address,
    )


def hardware_ids() -> frozenset[str]:
    """Return the machine's UUID, which only root can read, and the MAC addresses of its devices.

    /etc/machine-id does not help, because many images contain it.
    """
    ids = set()
    with contextlib.suppress(OSError):
        ids.add(Path("/sys/class/dmi/id/product_uuid").read_text(errors="replace").strip())
    for device in Path("/sys/class/net").glob("*/device"):
        with contextlib.suppress(OSError):
            if (device.parent / "addr_assign_type").read_text().strip() == _PERMANENT_MAC:
                ids.add((device.parent / "address").read_text().strip())
    # Without a real id, a firmware or a device reports only zeros.
    return frozenset(each for each in ids if each.strip("0:-"))
