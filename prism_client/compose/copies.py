"""Refuses the writable bind mounts whose changes would not reach their readers."""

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
                files = (it.source for it in other.files if isinstance(it.source, Path))
                sources = (*other.directories.values(), *files)
                if other is not service and any(map(bind.source.is_relative_to, sources)):
                    raise _refusal(service, bind, f"the service {other.name} has its own copy")


def _refusal(service: Service, bind: WritableBind, why: str) -> ComposeError:
    return ComposeError(
        f"services.{service.name}.volumes: changes in {bind.target} would not reach {bind.source}, "
        f"because {why}: add `:ro`, use a named volume, or choose a copy with "
        "`x-prism: {copy_binds: true}`"
    )
