"""The images and the snapshots on the nodes of a cluster."""

import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import IO, Final

from prism.image.v1 import image_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_client.aio.connection import Connection, Reconnection
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.timeouts import copy_timeout_s
from prism_client.aio.options import SandboxOptions, make_request
from prism_client.aio.streams.requests import RequestStream
from prism_client.arguments import check_list, check_text, check_texts, positive_duration
from prism_client.errors import ClientError, UnreachableError
from prism_client.failures import Deadline
from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.reasons import has_trait
from prism_contract.rpc.status import RemoteError
from prism_contract.specs import inherit
from prism_contract.threads import run_in_thread, start_in_thread

logger = logging.getLogger(__name__)

#: Limit for calls that transfer a whole image.
_TRANSFER_TIMEOUT_S: Final = 6 * 3600.0
#: Timeout for the removal of an image, which can have many files.
_REMOVE_TIMEOUT_S: Final = 120.0


async def list_images(
    connection: Connection, node: str = "", *, with_unnamed: bool = False
) -> tuple[list[pb.Image], list[pb.NodeFailure]]:
    """Return the images of a node, or of all nodes if `node` is empty.

    The second list has the nodes that did not answer. `with_unnamed` adds the images that have
    lost their names, but are still in use.
    """
    request = pb.ListImagesRequest(node=node, with_unnamed=with_unnamed)
    pages = [
        page async for page in connection.pages(lambda stubs: stubs.images.ListImages, request)
    ]
    return [image for page in pages for image in page.images], _failures_of(pages)


def _failures_of(
    pages: Sequence[pb.ListImagesResponse | snapshot_pb2.ListSnapshotsResponse],
) -> list[pb.NodeFailure]:
    """Return one failure for each node that has missed a page. Each page asks the nodes again."""
    return list({each.node_id: each for page in pages for each in page.failures}.values())


async def get_image(connection: Connection, image: str) -> pb.Image:
    """Return an image. Its configuration is empty if no node with the image answers."""
    request = pb.GetImageRequest(image=image)
    return await connection.call(lambda stubs: stubs.images.GetImage, request)


async def delete_image(
    connection: Connection, image: str, node: str = "", *, shared: bool = False
) -> tuple[bool, Sequence[pb.NodeFailure]]:
    """Remove a reference or a digest. Return whether it was removed, and the nodes that failed."""
    request = pb.DeleteImageRequest(image=image, node=node, shared=shared)
    timeout_s = max(connection.timeout_s, _REMOVE_TIMEOUT_S)
    answer = await connection.call(lambda stubs: stubs.images.DeleteImage, request, timeout_s)
    # No node is named for an image that only the object store had.
    return bool(answer.node_names or not answer.failures), answer.failures


async def pull_image(
    connection: Connection, request: pb.PullImageRequest, *, waits_for_node: bool = True
) -> AsyncIterator[pb.PullImageResponse]:
    """Pull an image, and yield the progress of each node. A broken connection is resumed.

    Without `waits_for_node`, the pull fails at once if its node does not answer.

    Raises:
        RemoteError: The image cannot be pulled.
        UnreachableError: No control node accepted a connection within the connection's timeout.
    """
    reconnection = Reconnection(connection)
    while True:
        error: PrismError
        try:
            async for response in connection.stream(lambda stubs: stubs.images.PullImage, request):
                reconnection.reset()
                yield response
            return
        except (RemoteError, UnreachableError) as broken:
            error = broken
        gives_up = error.reason == "NODE_UNREACHABLE" and not waits_for_node
        if has_trait(error.reason, "registry_down") or gives_up:
            raise error
        await reconnection.wait(error)


async def import_image(
    connection: Connection,
    archive: IO[bytes],
    image: str = "",
    node: str = "",
    on_progress: Callable[[int], None] = lambda _: None,
    *,
    shared: bool = False,
    rootfs: bool = False,
) -> pb.ImportImageResponse:
    """Send an archive to a node. If `node` is empty, the cluster chooses one.

    If the connection breaks or the leader changes, the archive is sent again, unless it is a pipe.

    Args:
        connection: The connection to the cluster.
        archive: Output of `docker save`, or an OCI layout as a tar file.
        image: Reference for the image. If empty, the references in the archive are used.
        node: Id or name of the node.
        on_progress: Called with the number of new bytes that were sent since the last call.
        shared: Let all projects use the images. This needs the role of an operator.
        rootfs: The archive is a tar file with the files of the image, which needs a reference.

    Raises:
        RemoteError: The archive or an image in it cannot be used, or the connection broke.
        UnreachableError: No control node accepts a connection.
        ClientError: The archive cannot be read.
    """
    first = pb.ImportImageRequest(image=image, node=node, shared=shared, rootfs=rootfs)
    start = archive.tell() if archive.seekable() else None
    reconnection = Reconnection(connection)
    furthest_bytes = 0

    def report(sent_bytes: int) -> None:
        nonlocal furthest_bytes
        if sent_bytes > furthest_bytes:
            on_progress(sent_bytes - furthest_bytes)
            furthest_bytes = sent_bytes
            reconnection.reset()  # a later outage gets its own timeout

    while True:
        try:
            return await _send_archive(connection, first, archive, report)
        except RemoteError as error:
            if start is None:
                raise
            await reconnection.wait(error)
            archive.seek(start)
        except UnreachableError as error:
            await reconnection.wait_if_resuming(error)


async def _send_archive(
    connection: Connection,
    first: pb.ImportImageRequest,
    archive: IO[bytes],
    report: Callable[[int], None],
) -> pb.ImportImageResponse:
    """Make one attempt of an import. `report` gets the total bytes that this attempt has sent."""
    link = await connection.connect(Deadline(connection.timeout_s))
    call = RequestStream(connection, link, link.stubs.images.ImportImage())
    sent_bytes = 0
    # A read from a pipe can block forever, so a cancellation does not wait for it.
    in_thread = run_in_thread if archive.seekable() else start_in_thread
    try:
        await call.write(first)
        while data := await in_thread(archive.read, CHUNK_BYTES_MAX):
            if not await call.write(pb.ImportImageRequest(data=data)):
                # The server has already responded.
                break
            sent_bytes += len(data)
            report(sent_bytes)
        response: pb.ImportImageResponse = await call.finish()
        return response
    except OSError as error:
        # Cancel the call. If the stream ended normally, the server would treat the archive as
        # complete.
        raise ClientError(f"the archive cannot be read: {error.strerror}") from None
    finally:
        call.cancel()


async def commit_sandbox(sandbox: SandboxRef, image: str, changes: Sequence[str] = ()) -> pb.Image:
    """Make an image of the disk of a sandbox. `changes` are instructions such as `USER app`."""
    check_list("changes", changes)
    request = pb.CommitSandboxRequest(
        sandbox=sandbox.id, image=check_text("image", image), changes=changes
    )
    with sandbox.checking_recoveries():
        return await commit_disk(sandbox.connection, request)


async def commit_disk(connection: Connection, request: pb.CommitSandboxRequest) -> pb.Image:
    """Make an image of the disk of a sandbox, with the request's settings and excluded paths."""
    return await connection.call(
        lambda stubs: stubs.images.CommitSandbox, request, _TRANSFER_TIMEOUT_S
    )


async def export_image(connection: Connection, image: str, node: str = "") -> AsyncIterator[bytes]:
    """Yield an image as an archive for `docker load`, in parts of up to 1 MiB, without a retry.

    If `node` is empty, the cluster chooses one.

    Raises:
        RemoteError: The image cannot be read, or the connection broke.
        UnreachableError: No control node accepts a connection.
    """
    request = pb.ExportImageRequest(image=image, node=node)
    async for response in connection.stream(lambda stubs: stubs.images.ExportImage, request):
        yield response.data


async def push_image(
    connection: Connection, image: str, target: str = "", node: str = ""
) -> pb.PushImageResponse:
    """Send an image from a node to a registry, under `target` or else under its own reference.

    If `node` is empty, the cluster chooses one.

    Raises:
        RemoteError: The registry does not accept the image.
        UnreachableError: No control node accepts a connection.
    """
    request = pb.PushImageRequest(image=image, target=target, node=node)
    return await connection.call(lambda stubs: stubs.images.PushImage, request, _TRANSFER_TIMEOUT_S)


async def create_snapshot(
    sandbox: SandboxRef,
    name: str = "",
    *,
    request_id: str = "",
    memory: bool | None = None,
    ttl: float | str | None = None,
    labels: Mapping[str, str] | None = None,
    warn: Callable[[str], None] = logger.warning,
) -> snapshot_pb2.Snapshot:
    """Save a sandbox, as `AsyncSandbox.snapshot` describes it. A user can give the `request_id`.

    `warn` gets the reason if the runtime can save processes, but not those of this sandbox.
    """
    request = snapshot_pb2.CreateSnapshotRequest(
        sandbox=sandbox.id,
        name=check_text("name", name),
        request_id=request_id,
        without_memory=memory is False,
        require_memory=bool(memory),
        ttl=positive_duration("ttl", ttl),
        labels=check_texts("labels", labels),
    )
    with sandbox.checking_recoveries():
        saved = await save_snapshot(sandbox.connection, request)
    if saved.why_no_memory:
        warn(f"the running programs are not in the snapshot: {saved.why_no_memory}")
    return saved


async def restore_sandbox(sandbox: SandboxRef, snapshot: str) -> sandbox_pb2.Sandbox:
    """Give a sandbox the files of a snapshot, and return it when it runs again."""
    request = sandbox_pb2.RestoreSandboxRequest(
        sandbox=sandbox.id, snapshot=check_text("snapshot", snapshot)
    )
    timeout_s = copy_timeout_s(sandbox.connection)
    return await sandbox.use(lambda stubs: stubs.sandboxes.RestoreSandbox, request, timeout_s)


async def save_snapshot(
    connection: Connection, request: snapshot_pb2.CreateSnapshotRequest
) -> snapshot_pb2.Snapshot:
    """Save the disk of a sandbox as a snapshot of the request's kind."""
    timeout_s = copy_timeout_s(connection)
    return await connection.call(lambda stubs: stubs.snapshots.CreateSnapshot, request, timeout_s)


async def list_snapshots(
    connection: Connection,
    timeout_s: float | None = None,
    *,
    labels: Mapping[str, str] | None = None,
) -> tuple[list[snapshot_pb2.Snapshot], list[pb.NodeFailure]]:
    """Return the snapshots that have all given labels, and the nodes that did not answer."""
    request = snapshot_pb2.ListSnapshotsRequest(label_selector=check_texts("labels", labels))
    responses = connection.pages(lambda stubs: stubs.snapshots.ListSnapshots, request, timeout_s)
    pages = [page async for page in responses]
    return [snapshot for page in pages for snapshot in page.snapshots], _failures_of(pages)


async def get_snapshot(
    connection: Connection, name: str, timeout_s: float | None = None, *, here_only: bool = False
) -> snapshot_pb2.Snapshot:
    """Return a snapshot with its nodes. Other regions are searched too, unless `here_only`."""
    request = snapshot_pb2.GetSnapshotRequest(name=check_text("name", name), here_only=here_only)
    return await connection.call(lambda stubs: stubs.snapshots.GetSnapshot, request, timeout_s)


async def delete_snapshot(connection: Connection, name: str) -> snapshot_pb2.DeleteSnapshotResponse:
    """Remove a snapshot from all nodes."""
    request = snapshot_pb2.DeleteSnapshotRequest(name=check_text("name", name))
    timeout_s = copy_timeout_s(connection)
    return await connection.call(lambda stubs: stubs.snapshots.DeleteSnapshot, request, timeout_s)


def apply_snapshot(
    snapshot: snapshot_pb2.Snapshot, request: sandbox_pb2.CreateSandboxRequest
) -> None:
    """Let a sandbox start from a snapshot, with the properties of the original sandbox.

    Args:
        snapshot: The snapshot.
        request: The request to change. Its spec has only the settings that differ from the original
            sandbox, as for `inherit`. This function fills in the rest.
    """
    request.spec.CopyFrom(inherit(snapshot.spec, request.spec))
    request.spec.image = snapshot.spec.image


async def new_request(
    connection: Connection, image: str, options: SandboxOptions
) -> tuple[sandbox_pb2.CreateSandboxRequest, snapshot_pb2.Snapshot | None]:
    """Return the request that creates a sandbox, and the snapshot that the options name.

    Raises:
        InvalidArgumentError: An option has an invalid value.
        NotFoundError: There is no such snapshot.
    """
    request = make_request(image, options)
    snapshot = None
    if name := options.get("snapshot", ""):
        if image != "host":
            raise InvalidArgumentError("snapshot: it has an image already", field="snapshot")
        apply_snapshot(snapshot := await get_snapshot(connection, name), request)
    return request, snapshot
