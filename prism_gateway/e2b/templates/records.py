"""The records of builds, which all gateways can read and write.

Each build has a small sandbox in the project of its client. It contains the files that the client
uploads, and the state and the output of the build. So the quota of the project limits them too.
"""

import hashlib
import posixpath
import shutil
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations import files, sandboxes
from prism_client.aio.operations.lifecycle import start_sandbox
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import SandboxOptions, make_request
from prism_client.aio.watching import READY, list_sandboxes, wait_until
from prism_client.arguments import to_duration
from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    WrongStateError,
)
from prism_contract.limits import GIB, MIB
from prism_contract.names import shorten
from prism_gateway.responses import RefusedError

#: Label with the digest of the template's name, because not every name is a valid label value.
_TEMPLATE: Final = "e2b/build-of"
_STATE: Final = "/build/state.json"
_FILES: Final = "/build/files"
#: Exists if a gateway has started the build.
_CLAIM: Final = "/build/started"
#: The output has up to 1 MiB, but each of its characters can take 6 bytes.
_STATE_BYTES_MAX: Final = 8 * MIB
#: Limit for the total size of the files of a build.
FILES_BYTES_MAX: Final = 4 * GIB
#: At least this much of the gateway's disk stays free.
_FREE_BYTES_MIN: Final = 2 * GIB
#: How long a record is kept before the build. During the build, its gateway renews this.
KEPT_S: Final = 3600.0
#: How long a record is kept after the build: for its client, and for the next build, which may need
#: the same files.
KEPT_AFTER_S: Final = 300.0


async def create_record(
    connection: Connection, image: str, build_id: str, template: str, state: bytes
) -> pb.Sandbox:
    """Create the record of a build.

    Args:
        connection: The client's connection.
        image: Image of the record's sandbox. It needs no programs.
        build_id: Id of the build.
        template: Name of the template.
        state: The state of the build.
    """
    options: SandboxOptions = {
        "name": _name(build_id),
        "labels": {_TEMPLATE: _digest(template)},
        "ttl": KEPT_S,
        "cpu": 0.1,
        "memory": 64 * MIB,
        "history": 0,
    }
    _, record = await start_sandbox(connection, make_request(image, options))
    await write_state(connection, record, state)
    # The node accepts calls before the control plane shows READY, which `find_record` needs.
    return await wait_until(connection, record, READY)


def _name(build_id: str) -> str:
    return f"build-{build_id}"


def _digest(template: str) -> str:
    return hashlib.sha256(template.encode()).hexdigest()[:40]


async def find_record(connection: Connection, build_id: str) -> pb.Sandbox:
    """Return the record of a build.

    Raises:
        NotFoundError: The client's project has no such build, or it ended long ago.
    """
    try:
        record = await sandboxes.get(SandboxRef(connection, _name(build_id)))
    except (NotFoundError, InvalidArgumentError):
        record = pb.Sandbox()
    # The cluster also finds a sandbox by the beginning of its id.
    if record.name != _name(build_id) or record.state != pb.SANDBOX_STATE_READY:
        raise NotFoundError(f"build {shorten(build_id)} was not found; it may have expired")
    return record


async def find_records(connection: Connection, template: str) -> list[pb.Sandbox]:
    """Return the records of all builds of a template, the latest one first."""
    request = pb.ListSandboxesRequest(label_selector={_TEMPLATE: _digest(template)})
    request.states.append(pb.SANDBOX_STATE_READY)
    found, _ = await list_sandboxes(connection, request)
    return sorted(found, key=lambda each: each.create_time.ToNanoseconds(), reverse=True)


# ── State ────────────────────────────────────────────────────────────────────────────────────────


async def read_state(connection: Connection, record: pb.Sandbox) -> bytes:
    """Return the state of a build, as somebody has written it to the record."""
    return await files.read(SandboxRef(connection, record.id), _STATE, _STATE_BYTES_MAX)


async def write_state(connection: Connection, record: pb.Sandbox, state: bytes) -> None:
    """Replace the state of a build."""
    await files.write_with_parents(SandboxRef(connection, record.id), _STATE, state)


async def claim(connection: Connection, record: pb.Sandbox) -> None:
    """Claim a build for this gateway, so that it is started only once.

    Raises:
        WrongStateError: It was started already, perhaps by another gateway.
    """
    try:
        await files.make_directory(SandboxRef(connection, record.id), _CLAIM, parents=False)
    except AlreadyExistsError:
        raise WrongStateError("the build was started already") from None


async def renew(connection: Connection, record: pb.Sandbox, kept_s: float = KEPT_S) -> None:
    """Keep a record for some more time."""
    changes = pb.UpdateSandboxRequest(ttl=to_duration(kept_s))
    await sandboxes.update(SandboxRef(connection, record.id), changes)


# ── Files ────────────────────────────────────────────────────────────────────────────────────────


async def write_upload(
    connection: Connection, sandbox_id: str, files_hash: str, chunks: AsyncIterator[bytes]
) -> None:
    """Write an archive that a client uploads.

    Raises:
        RefusedError: It is too large.
    """
    sandbox = SandboxRef(connection, sandbox_id)
    await files.make_directory(sandbox, _FILES)
    first = pb.WriteFileRequest(path=f"{_FILES}/{files_hash}")

    async def limited() -> AsyncIterator[bytes]:
        size = 0
        async for chunk in chunks:
            size += len(chunk)
            if size > FILES_BYTES_MAX:
                raise _too_large()
            yield chunk

    await files.write_stream(sandbox, first, limited())


async def fetch_uploads(
    connection: Connection, records: Iterable[pb.Sandbox], hashes: Iterable[str], directory: Path
) -> None:
    """Copy the archives of a build into a directory of the gateway.

    Args:
        connection: The client's connection.
        records: The records that may have them.
        hashes: Their hashes.
        directory: The directory.

    Raises:
        InvalidArgumentError: One of them was not uploaded.
        RefusedError: They are too large, or the gateway's disk is almost full.
    """
    missing = set(hashes)
    size = 0
    for record in records:
        if not missing:
            break
        sandbox = SandboxRef(connection, record.id)
        if await files.find(sandbox, _FILES) is None:
            continue
        for entry in await files.list_directory(sandbox, _FILES, bytes_max=_STATE_BYTES_MAX):
            name = posixpath.basename(entry.path)
            if name not in missing:
                continue
            with (directory / name).open("wb") as file:
                async for part in files.read_stream(sandbox, entry.path):
                    data = part.data
                    # Programs of the project can replace the file, so `size_bytes` may be wrong.
                    size += len(data)
                    if size > FILES_BYTES_MAX:
                        raise _too_large()
                    if shutil.disk_usage(directory).free - len(data) < _FREE_BYTES_MIN:
                        raise RefusedError(
                            507,
                            "the gateway's disk has no room for the files of the build: it keeps "
                            f"{_FREE_BYTES_MIN // GIB} GiB of its temporary directory free",
                        )
                    file.write(data)
            missing.remove(name)
    if missing:
        raise InvalidArgumentError("the files of the build are missing; build again")


def _too_large() -> RefusedError:
    limit = f"{FILES_BYTES_MAX / GIB:g} GiB"
    return RefusedError(413, f"the files of the build are too large: the limit is {limit}")
