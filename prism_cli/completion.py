"""Completes the names of sandboxes and other objects, when a user presses Tab."""

import re
from collections.abc import Callable, Iterable
from typing import Any, Final

import click
from prism.access.v1 import access_pb2
from prism.image.v1 import image_pb2
from prism.node.v1 import node_pb2
from prism.project.v1 import project_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.secret.v1 import secret_pb2
from prism.snapshot.v1 import snapshot_pb2
from prism.volume.v1 import volume_pb2

from prism_cli.settings import Settings
from prism_client.aio.links import Stubs
from prism_client.sync.client import Client
from prism_contract.errors import PrismError
from prism_contract.image_names import short_name
from prism_contract.limits import PAGE_SIZE_MAX

#: The timeout is short, because the user is waiting after pressing Tab.
_TIMEOUT_S: Final = 1.0
#: Only such names are offered, because untrusted code chooses the names of its files. Bash inserts
#: a completion without quotes, and the script for Zsh evaluates it.
_SHELL_SAFE: Final = re.compile(r"[\w@%+=:,./#-]+")
#: One Tab descends at most this many directories, since each costs a call.
_DEPTH_MAX: Final = 8


def _completer(
    method: Callable[[Stubs], Any], request: Any, names: Callable[[Any], Iterable[str]]
) -> Callable[[click.Context, str], list[str]]:
    """Return a completion function that offers the names from one call; none after an error."""

    def complete(context: click.Context, incomplete: str) -> list[str]:
        root_options = context.find_root().params
        api, project, region, timeout = (
            context.params.get(f"global_{name}") or root_options.get(f"global_{name}")
            for name in ("api", "project", "region", "request_timeout")
        )
        settings = Settings(
            api=api, project=project, region=region, request_timeout=timeout or _TIMEOUT_S
        )
        try:
            with Client(settings.client_config()) as client:
                answer = client.call(method, request)
        except PrismError:
            return []
        return [
            name
            for name in names(answer)
            if name.startswith(incomplete) and _SHELL_SAFE.fullmatch(name)
        ]

    return complete


complete_sandbox: Final = _completer(
    lambda stubs: stubs.sandboxes.ListSandboxes,
    pb.ListSandboxesRequest(page_size=PAGE_SIZE_MAX, consistency=pb.CONSISTENCY_STALE),
    lambda answer: (each.name for each in answer.sandboxes),
)
complete_node: Final = _completer(
    lambda stubs: stubs.nodes.ListNodes,
    node_pb2.ListNodesRequest(page_size=PAGE_SIZE_MAX),
    lambda answer: (each.name for each in answer.nodes),
)
complete_image: Final = _completer(
    lambda stubs: stubs.images.ListImages,
    image_pb2.ListImagesRequest(page_size=PAGE_SIZE_MAX),
    lambda answer: (short_name(name) for each in answer.images for name in each.references),
)
complete_snapshot: Final = _completer(
    lambda stubs: stubs.snapshots.ListSnapshots,
    snapshot_pb2.ListSnapshotsRequest(page_size=PAGE_SIZE_MAX),
    lambda answer: (each.name for each in answer.snapshots),
)
complete_project: Final = _completer(
    lambda stubs: stubs.projects.ListProjects,
    project_pb2.ListProjectsRequest(page_size=PAGE_SIZE_MAX),
    lambda answer: (each.name for each in answer.projects),
)
complete_volume: Final = _completer(
    lambda stubs: stubs.volumes.ListVolumes,
    volume_pb2.ListVolumesRequest(page_size=PAGE_SIZE_MAX),
    lambda answer: (each.name for each in answer.volumes),
)
complete_secret: Final = _completer(
    lambda stubs: stubs.secrets.ListSecrets,
    secret_pb2.ListSecretsRequest(),
    lambda answer: (each.name for each in answer.secrets),
)
complete_registry: Final = _completer(
    lambda stubs: stubs.registries.ListLogins,
    image_pb2.ListLoginsRequest(),
    lambda answer: (each.registry for each in answer.logins),
)
complete_token: Final = _completer(
    lambda stubs: stubs.access.ListTokens,
    access_pb2.ListTokensRequest(local_use_only=True),
    lambda answer: (each.name for each in answer.tokens),
)


def complete_exec(context: click.Context, incomplete: str) -> list[str]:
    """Return matching ids of the commands of the sandbox that the command line names."""
    # click leaves the arguments unread if an option lacks its value, as in `logs web --exec`.
    sandbox = context.params.get("name") or next(iter(context.args), "")
    complete = _completer(
        lambda stubs: stubs.sandboxes.ListExecs,
        pb.ListExecsRequest(sandbox=sandbox),
        lambda answer: (each.exec_id for each in answer.execs),
    )
    return complete(context, incomplete) if sandbox else []


def complete_location(context: click.Context, incomplete: str) -> list[str]:
    """Return completions for NAME:PATH. If there are none, the shell offers local files."""
    matches: list[str] = []
    for _ in range(_DEPTH_MAX):
        deeper = _list_locations(context, incomplete)
        # The shell would add a space after a single match, although the path can continue.
        if len(deeper) != 1 or not deeper[0].endswith("/" if ":" in incomplete else ":"):
            return deeper or matches
        matches = deeper
        incomplete = deeper[0]
    return matches


def _list_locations(context: click.Context, incomplete: str) -> list[str]:
    name, colon, path = incomplete.partition(":")
    directory = path[: path.rfind("/") + 1]

    def locations(answer: pb.ListFilesResponse) -> Iterable[str]:
        for each in answer.files:
            slash = "/" if each.type == pb.FILE_TYPE_DIRECTORY else ""
            yield f"{name}:{directory}{each.path.rpartition('/')[2]}{slash}"

    if colon:
        request = pb.ListFilesRequest(sandbox=name, path=directory or ".")
        complete = _completer(lambda stubs: stubs.sandboxes.ListFiles, request, locations)
        return complete(context, incomplete)
    return [f"{each}:" for each in complete_sandbox(context, name)]
