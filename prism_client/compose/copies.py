"""Refuses the writable bind mounts whose changes would not reach their readers."""

from collections.abc import Iterable
from pathlib import Path

from prism_client.compose.model import ComposeError, Project, Service, WritableBind


def refuse_writable_binds(project: Project, why: str) -> None:
    """Refuse each writable bind mount, because no change can return to this machine.

    Raises:
        ComposeError: A service has such a mount, and has not chosen a copy.
    """
    for service in project.services:
        for bind in service.writable_binds:
            raise _refusal(service, bind, why)


def check_writable_binds(project: Project) -> None:
    """Check that copying the writable bind mounts back gives the same result as Docker.

    Raises:
        ComposeError: A source is outside of the project, or another service mounts its files.
    """
    for service in project.services:
        for bind in service.writable_binds:
            if not bind.is_inside:
                raise _refusal(service, bind, "it is outside of the project")
            for other in project.services:
                if other is not service and any(map(bind.source.is_relative_to, _sources(other))):
                    raise _refusal(service, bind, f"the service {other.name} has its own copy")


def find_unseen_change(project: Project, writer: Service, written: Iterable[Path]) -> str | None:
    """Return a message if a service has changed a file of which another service had a copy.

    A mount of the whole project beside a mount of one directory is common, and gives the same
    result as Docker unless the first service writes there. Only the end of the run shows that.
    """
    readers = {it: each for each in project.services if each is not writer for it in _sources(each)}
    # Python compares its cache with the source files, so a stale one changes no result.
    for path in (each for each in written if "__pycache__" not in each.parts):
        for source in (it for it in (path, *path.parents) if it in readers):
            return (
                f"services.{writer.name}.volumes: the service {readers[source].name} has its own "
                f"copy of {source}, and has not seen the change of {str(path)!r}: "
                "use a named volume"
            )
    return None


def _sources(service: Service) -> list[Path]:
    files = (it.source for it in service.files if isinstance(it.source, Path))
    return [*service.directories.values(), *files]


def _refusal(service: Service, bind: WritableBind, why: str) -> ComposeError:
    return ComposeError(
        f"services.{service.name}.volumes: changes in {bind.target} would not reach {bind.source}, "
        f"because {why}: add `:ro`, use a named volume, or choose a copy with "
        "`x-prism: {copy_binds: true}`"
    )
