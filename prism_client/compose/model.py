"""The data model of a compose file."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from prism_client.containers.commands import RestartPolicy
from prism_contract.errors import InvalidArgumentError

Condition = Literal["service_started", "service_healthy", "service_completed_successfully"]


@dataclass(frozen=True)
class Build:
    """How the image of a service is built."""

    directory: Path
    dockerfile: Path | None = None
    target: str = ""
    args: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class CopiedFile:
    """A file or directory of the project that a service sees at a path.

    Attributes:
        source: Its path on this machine, or the contents of the file as a string.
        mode: The permissions of a secret or a config. Other files keep those that they have here.
        owner: UID:GID of a secret or a config. Empty: the sandbox's user.
    """

    source: Path | str = field(repr=False)
    target: str
    mode: int | None = None
    owner: str = ""


@dataclass(frozen=True)
class WritableBind:
    """A bind mount whose changes must return to this machine.

    Attributes:
        source: Its path on this machine, which may not exist yet.
        is_inside: Whether the compose file may use that path.
    """

    source: Path
    target: str
    is_inside: bool


@dataclass(frozen=True)
class Service:
    """A service, which becomes one sandbox.

    Attributes:
        name: Its name, which is also its host name for the other services.
        image: Its image; empty if only `build` is given.
        command: Arguments of its command. If None, the image's CMD is used.
        entrypoint: Beginning of its command. If None, the image's ENTRYPOINT is used.
        user: User of its command. If empty, the image's user is used.
        working_dir: Working directory of its command. If empty, the image's setting is used.
        options: Options of its sandbox, as in `SandboxOptions`.
        hostnames: Names under which the other services find it.
        files: The files that are copied into its sandbox before its command starts.
        ports: Ports that users may want to reach, such as 8080:80.
        depends_on: The conditions that other services must meet before its command starts.
        healthcheck: Its own settings for the health check, as in Docker's `Healthcheck`.
        is_default: Whether it has the key `x-default`.
        networks: Its networks. It can reach the services that are on one of them.
        is_internal: Whether Docker would give it no external access: it has only `internal`
            networks, or none.
        directories: The local directory of each bind mount, by target path.
        may_get_rules: Whether its sandbox can get network rules later, although it has none now.
        restart: When its command starts again.
        has_terminal: Whether its command has a terminal.
        has_input: Whether the standard input of its command stays open.
        is_logged: Whether the logs of its sandbox have the output of its command.
        architecture: The architecture that its node must have, such as amd64. Empty: any.
        may_pull: Whether its image is pulled if the cluster does not have it.
        writable_binds: Its writable bind mounts, unless the file has chosen copies.
    """

    name: str
    image: str = ""
    build: Build | None = None
    command: list[str] | None = None
    entrypoint: list[str] | None = None
    user: str = ""
    working_dir: str = ""
    options: dict[str, Any] = field(default_factory=dict)
    hostnames: tuple[str, ...] = ()
    files: tuple[CopiedFile, ...] = ()
    ports: tuple[str, ...] = ()
    depends_on: Mapping[str, Condition] = field(default_factory=dict)
    healthcheck: Mapping[str, Any] = field(default_factory=dict)
    is_default: bool = False
    networks: tuple[str, ...] = ()
    is_internal: bool = False
    directories: Mapping[str, Path] = field(default_factory=dict)
    may_get_rules: bool = False
    restart: RestartPolicy = field(default_factory=RestartPolicy)
    has_terminal: bool = False
    has_input: bool = False
    is_logged: bool = True
    architecture: str = ""
    may_pull: bool = True
    writable_binds: tuple[WritableBind, ...] = ()


@dataclass(frozen=True)
class Project:
    """The services of a compose file.

    Attributes:
        name: Name of the project.
        services: The services, each after those that it depends on.
        warnings: Messages about behaviour that differs from Docker.
        shared_volumes: The volumes that are `external` or have a fixed `name`.
        old_volume_names: The name that Prism 0.1.0 gave to a volume, by its name today, if they
            differ.
    """

    name: str
    services: tuple[Service, ...]
    warnings: tuple[str, ...] = ()
    shared_volumes: frozenset[str] = frozenset()
    old_volume_names: Mapping[str, str] = field(default_factory=dict)


class ComposeError(InvalidArgumentError):
    """A compose file is invalid, or uses a feature that Prism does not support.

    The message names the service and the key, such as `services.db.privileged`.
    """


class ComposeFileError(ComposeError):
    """An error whose message begins with the path of the file that has it."""
