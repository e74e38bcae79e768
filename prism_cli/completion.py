"""Completes the names of sandboxes and other objects, when a user presses Tab."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import click

from prism_cli.settings import Settings

if TYPE_CHECKING:
    from prism_client.sync.client import Client

#: The shell sets it when it asks what can be completed.
COMPLETE_VARIABLE: Final = "_PRISMCTL_COMPLETE"
#: The user waits after pressing Tab, so a slow server is given up soon.
_TIMEOUT_S: Final = 1.0
#: Names that are requested: one page of a list.
_NAMES_MAX: Final = 1000


def complete_sandbox(context: click.Context, incomplete: str) -> list[str]:
    """Return matching names of sandboxes."""
    from prism.sandbox.v1 import sandbox_pb2

    request = sandbox_pb2.ListSandboxesRequest(
        page_size=_NAMES_MAX, consistency=sandbox_pb2.CONSISTENCY_STALE
    )

    def find(client: "Client") -> Iterable[str]:
        page = client.call(lambda stubs: stubs.sandboxes.ListSandboxes, request)
        return (each.name for each in page.sandboxes)

    return _complete(context, incomplete, find)


def complete_exec(context: click.Context, incomplete: str) -> list[str]:
    """Return matching ids of the commands of the sandbox that the command line names."""
    from prism.sandbox.v1 import sandbox_pb2

    # click leaves the arguments unread if an option lacks its value, as in `logs web --exec`.
    sandbox = context.params.get("name") or next(iter(context.args), "")
    if not sandbox:
        return []
    request = sandbox_pb2.ListExecsRequest(sandbox=sandbox)

    def find(client: "Client") -> Iterable[str]:
        answer = client.call(lambda stubs: stubs.sandboxes.ListExecs, request)
        return (each.exec_id for each in answer.execs)

    return _complete(context, incomplete, find)


def complete_location(context: click.Context, incomplete: str) -> list[str]:
    """Return what can follow in NAME:PATH. Without a match, shells offer files of this machine."""
    name, colon, path = incomplete.partition(":")
    if not colon:
        found = [f"{each}:" for each in complete_sandbox(context, name)]
        # The shell would add a space after a single match, although the path is missing.
        return (complete_location(context, found[0]) or found) if len(found) == 1 else found
    directory = path[: path.rfind("/") + 1]

    def find(client: "Client") -> Iterable[str]:
        from prism_client.aio.files import AsyncFiles
        from prism_client.sync.event_loop import run

        for each in run(AsyncFiles(client.connection, name).list(directory or ".")):
            slash = "/" if each.type == "directory" else ""
            yield f"{name}:{directory}{each.name}{slash}"

    matching = _complete(context, incomplete, find)
    if len(matching) == 1 and matching[0].endswith("/"):
        return complete_location(context, matching[0]) or matching
    return matching


def complete_node(context: click.Context, incomplete: str) -> list[str]:
    """Return matching names of nodes."""
    from prism.node.v1 import node_pb2

    request = node_pb2.ListNodesRequest(page_size=_NAMES_MAX)

    def find(client: "Client") -> Iterable[str]:
        page = client.call(lambda stubs: stubs.nodes.ListNodes, request)
        return (each.name for each in page.nodes)

    return _complete(context, incomplete, find)


def complete_image(context: click.Context, incomplete: str) -> list[str]:
    """Return matching references of images."""
    from prism_client.aio.images import list_images
    from prism_client.sync.event_loop import run
    from prism_common.image_names import short_name

    def find(client: "Client") -> Iterable[str]:
        images, _ = run(list_images(client.connection))
        return (short_name(reference) for image in images for reference in image.references)

    return _complete(context, incomplete, find)


def complete_snapshot(context: click.Context, incomplete: str) -> list[str]:
    """Return matching names of snapshots."""
    from prism_client.aio.images import list_snapshots
    from prism_client.sync.event_loop import run

    def find(client: "Client") -> Iterable[str]:
        snapshots, _ = run(list_snapshots(client.connection))
        return (each.name for each in snapshots)

    return _complete(context, incomplete, find)


def complete_project(context: click.Context, incomplete: str) -> list[str]:
    """Return matching names of projects."""
    from prism.project.v1 import project_pb2

    request = project_pb2.ListProjectsRequest(page_size=_NAMES_MAX)

    def find(client: "Client") -> Iterable[str]:
        page = client.call(lambda stubs: stubs.projects.ListProjects, request)
        return (each.name for each in page.projects)

    return _complete(context, incomplete, find)


def complete_volume(context: click.Context, incomplete: str) -> list[str]:
    """Return matching names of volumes."""
    from prism_client.aio.volumes import list_volumes
    from prism_client.sync.event_loop import run

    def find(client: "Client") -> Iterable[str]:
        return (each.name for each in run(list_volumes(client.connection)))

    return _complete(context, incomplete, find)


def complete_secret(context: click.Context, incomplete: str) -> list[str]:
    """Return matching names of secrets."""
    from prism.secret.v1 import secret_pb2

    def find(client: "Client") -> Iterable[str]:
        request = secret_pb2.ListSecretsRequest()
        answer = client.call(lambda stubs: stubs.secrets.ListSecrets, request)
        return (each.name for each in answer.secrets)

    return _complete(context, incomplete, find)


def complete_registry(context: click.Context, incomplete: str) -> list[str]:
    """Return matching addresses of registries for which there are credentials."""
    from prism.image.v1 import image_pb2

    def find(client: "Client") -> Iterable[str]:
        request = image_pb2.ListLoginsRequest()
        answer = client.call(lambda stubs: stubs.registries.ListLogins, request)
        return (each.registry for each in answer.logins)

    return _complete(context, incomplete, find)


def complete_token(context: click.Context, incomplete: str) -> list[str]:
    """Return matching names of tokens."""
    from prism.access.v1 import access_pb2

    def find(client: "Client") -> Iterable[str]:
        request = access_pb2.ListTokensRequest(local_use_only=True)
        answer = client.call(lambda stubs: stubs.access.ListTokens, request)
        return (each.name for each in answer.tokens)

    return _complete(context, incomplete, find)


def _complete(
    context: click.Context, incomplete: str, find: "Callable[[Client], Iterable[str]]"
) -> list[str]:
    """Return the names that begin with a text; none if the server does not answer in time."""
    from prism_client.sync.client import Client
    from prism_common.errors import PrismError

    try:
        with Client(_settings(context).client_config()) as client:
            return [name for name in find(client) if name.startswith(incomplete)]
    except PrismError:
        return []


def _settings(context: click.Context) -> Settings:
    before = context.find_root().params
    api, project, region, timeout = (
        context.params.get(f"global_{name}") or before.get(f"global_{name}")
        for name in ("api", "project", "region", "timeout")
    )
    return Settings(api=api, project=project, region=region, timeout=timeout or _TIMEOUT_S)
