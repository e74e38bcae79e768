"""Names for the completion of a command line. A user waits, so each operation makes one call."""

from collections.abc import Callable, Iterable
from typing import Any, Final

from prism.access.v1 import access_pb2
from prism.image.v1 import image_pb2
from prism.node.v1 import node_pb2
from prism.project.v1 import project_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.secret.v1 import secret_pb2
from prism.snapshot.v1 import snapshot_pb2
from prism.volume.v1 import volume_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.links import Stubs
from prism_client.aio.operations import commands, files
from prism_client.aio.operations.reference import SandboxRef
from prism_contract.image_names import short_name
from prism_contract.limits import PAGE_SIZE_MAX

#: For each kind of object: the method, its request, and the names in its response.
_LISTS: Final[dict[str, tuple[Callable[[Stubs], Any], Any, Callable[[Any], Iterable[str]]]]] = {
    "sandbox": (
        lambda stubs: stubs.sandboxes.ListSandboxes,
        sandbox_pb2.ListSandboxesRequest(
            page_size=PAGE_SIZE_MAX, consistency=sandbox_pb2.CONSISTENCY_STALE
        ),
        lambda page: (each.name for each in page.sandboxes),
    ),
    "node": (
        lambda stubs: stubs.nodes.ListNodes,
        node_pb2.ListNodesRequest(page_size=PAGE_SIZE_MAX),
        lambda page: (each.name for each in page.nodes),
    ),
    "image": (
        lambda stubs: stubs.images.ListImages,
        image_pb2.ListImagesRequest(page_size=PAGE_SIZE_MAX),
        lambda page: (short_name(name) for each in page.images for name in each.references),
    ),
    "snapshot": (
        lambda stubs: stubs.snapshots.ListSnapshots,
        snapshot_pb2.ListSnapshotsRequest(page_size=PAGE_SIZE_MAX),
        lambda page: (each.name for each in page.snapshots),
    ),
    "project": (
        lambda stubs: stubs.projects.ListProjects,
        project_pb2.ListProjectsRequest(page_size=PAGE_SIZE_MAX),
        lambda page: (each.name for each in page.projects),
    ),
    "volume": (
        lambda stubs: stubs.volumes.ListVolumes,
        volume_pb2.ListVolumesRequest(page_size=PAGE_SIZE_MAX),
        lambda page: (each.name for each in page.volumes),
    ),
    "secret": (
        lambda stubs: stubs.secrets.ListSecrets,
        secret_pb2.ListSecretsRequest(),
        lambda page: (each.name for each in page.secrets),
    ),
    "registry": (
        lambda stubs: stubs.registries.ListLogins,
        image_pb2.ListLoginsRequest(),
        lambda page: (each.registry for each in page.logins),
    ),
    "token": (
        lambda stubs: stubs.access.ListTokens,
        access_pb2.ListTokensRequest(local_use_only=True),
        lambda page: (each.name for each in page.tokens),
    ),
}


async def first_names(connection: Connection, kind: str) -> list[str]:
    """Return the names on the first page of a list, for a kind of object such as "volume"."""
    method, request, names_of = _LISTS[kind]
    return list(names_of(await connection.call(method, request)))


async def exec_ids(connection: Connection, sandbox: str) -> list[str]:
    """Return the ids of the commands of a sandbox."""
    answer = await commands.list_all(SandboxRef(connection, sandbox))
    return [each.exec_id for each in answer.execs]


async def file_names(connection: Connection, sandbox: str, directory: str) -> list[str]:
    """Return the names in a directory of a sandbox. Those of directories end with a slash."""
    return [
        each.path.rpartition("/")[2] + ("/" if each.type == sandbox_pb2.FILE_TYPE_DIRECTORY else "")
        for each in await files.list_directory(SandboxRef(connection, sandbox), directory)
    ]
