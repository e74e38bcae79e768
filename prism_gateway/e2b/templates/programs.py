"""Finds the image of a template, and starts its program in a new sandbox."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations import commands
from prism_client.aio.operations.images import get_image
from prism_client.aio.operations.lifecycle import create_sandbox
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import SandboxOptions
from prism_client.aio.sandbox import AsyncSandbox
from prism_contract.backoff import Backoff
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.image_names import parse_image
from prism_contract.limits import DISK_BYTES_DEFAULT, MIB
from prism_contract.names import HOST_IMAGE, shorten
from prism_daemon_base.hedging import check_hedged
from prism_gateway.e2b.fields import get_number
from prism_gateway.e2b.templates.labels import Details, TemplateImage, read_image
from prism_gateway.e2b.templates.names import to_image
from prism_gateway.e2b.users import USER
from prism_gateway.responses import RefusedError

#: Minimum and maximum number of cores of a sandbox, and of its memory in MiB.
CPU_RANGE: Final = (1, 256)
MEMORY_RANGE: Final = (16, 4 * 1024 * 1024)
#: If a template's program is not ready after this time, the request gets the status 504.
_READY_TIMEOUT_S: Final = 50.0
#: The first delay between two readiness checks. It doubles after each failure.
_PROBE_MIN_S: Final = 0.05
#: The longest such delay, so that a slow program is noticed soon after it is ready.
_PROBE_MAX_S: Final = 1.0
#: TTL of the sandbox that makes a node group scale up, in case the gateway does not delete it.
_SCALE_UP_TTL_S: Final = 600
#: Idempotency key of the start command, so that a repeated request does not start it again.
_START_REQUEST_ID: Final = "e2b-template-start"


class TemplateSettings:
    """The settings that a template defines for its sandboxes. An ordinary image has none.

    Args:
        image: The settings from the configuration of the image; None if there are none.
        reference: Name of the image.
        digest: The image's digest.

    Attributes:
        user: The user of commands.
        directory: Where commands begin; empty: in the home directory of their user.
    """

    def __init__(
        self, image: TemplateImage | None = None, reference: str = "", digest: str = ""
    ) -> None:
        image = image or TemplateImage()
        self.reference = reference
        self.digest = digest
        self._details = image.details or Details()
        self.user = (image.user if image.details else "") or USER
        self.directory = image.directory if self._details.has_directory else ""
        self._start_user = self._details.start_user or self.user
        self._start_directory = self._details.start_directory or image.directory or "/"

    @property
    def has_start(self) -> bool:
        """Whether the template has a start command."""
        return bool(self._details.start)

    def pass_on(self, details: Details) -> Details:
        """Return the details of a template that is built from this one.

        As in E2B, it inherits the start and ready commands, unless it has one of its own.
        """
        own = self._details
        if details.start or details.ready or not (own.start or own.ready):
            return details
        return msgspec.structs.replace(
            details,
            start=own.start,
            ready=own.ready,
            start_user=self._start_user,
            start_directory=self._start_directory,
        )

    def sizes(self) -> SandboxOptions:
        """Return the default resource limits of the template's sandboxes."""
        return sizes_of(self._details)

    def parse_limits(self, fields: Mapping[str, Any]) -> SandboxOptions:
        """Return the limits that a request asks for.

        Raises:
            InvalidArgumentError: The limits are higher than the template allows.
        """
        cpu_max = self._details.cpu_max or CPU_RANGE[1]
        memory_max = self._details.memory_max or MEMORY_RANGE[1]
        cpu = get_number(fields, "cpuCount", CPU_RANGE[0], cpu_max)
        return sizes_of(Details(cpu, get_number(fields, "memoryMB", MEMORY_RANGE[0], memory_max)))

    async def start(self, sandbox: SandboxRef) -> None:
        """Start the program unless that was done before, and wait until it is ready.

        Raises:
            RefusedError: It is not ready in time.
        """
        start = self._details.start
        ready = self._details.ready
        exec_options: dict[str, Any] = {"user": self._start_user, "cwd": self._start_directory}
        if start:
            command = commands.describe(["/bin/bash", "-l", "-c", start], **exec_options)
            command.request_id = _START_REQUEST_ID
            command.on_disconnect = pb.ON_DISCONNECT_KEEP
            stream = await commands.open_stream(
                sandbox, command, skips_unread=True, is_reading=False
            )
            stream.close()
        if not ready:
            return
        probe = ["/bin/bash", "-l", "-c", ready]
        backoff = Backoff(_PROBE_MIN_S, _PROBE_MAX_S, jitter=0)

        async def check() -> int | None:
            result = await commands.run(sandbox, probe, helper=True, **exec_options)
            return result.exit_code or None

        with suppress(TimeoutError):
            async with asyncio.timeout(_READY_TIMEOUT_S):
                while await check_hedged(check, _READY_TIMEOUT_S):  # noqa: ASYNC110 - a poll
                    await asyncio.sleep(backoff.next_s())
                return
        raise RefusedError(
            504, f"the program of the template is not ready after {_READY_TIMEOUT_S:g} s"
        )


def sizes_of(details: Details) -> SandboxOptions:
    """Return the limits that a template sets."""
    options: SandboxOptions = {}
    if details.cpu:
        options["cpu"] = details.cpu
    if details.memory:
        options["memory"] = details.memory * MIB
    # The files of the image do not count towards the disk limit.
    if details.disk and details.disk * MIB > DISK_BYTES_DEFAULT:
        options["disk"] = details.disk * MIB
    return options


async def find_template_settings(connection: Connection, image: str) -> TemplateSettings | None:
    """Return the template settings of an image; None if the cluster does not have the image.

    Raises:
        RefusedError: No node with the image answers.
        PrismError: Only the object store has it, and no sandbox can start from it.
    """
    if image == HOST_IMAGE:
        return None
    try:
        found = await get_image(connection, image)
    except (NotFoundError, InvalidArgumentError):
        return None
    if not found.config_json and found.redundancy.in_object_store:
        # No node can read the image in the object store. A node group scales up from zero only for
        # a pending sandbox.
        options: SandboxOptions = {"ttl": _SCALE_UP_TTL_S, "history": 0}
        async with AsyncSandbox(*await create_sandbox(connection, image, options)):
            found = await get_image(connection, image)
    if not found.config_json:
        raise image_unavailable_error(image)
    return TemplateSettings(read_image(found.config_json), image, found.digest)


async def find_template(connection: Connection, template: str) -> TemplateSettings:
    """Return the image of a template. No registry is asked.

    Raises:
        NotFoundError: The cluster has no such image.
    """
    with suppress(InvalidArgumentError):
        if program := await find_template_settings(
            connection, parse_image(to_image(template)).short
        ):
            return program
    raise unknown_template(template)


def image_unavailable_error(image: str) -> RefusedError:
    """Return the error for an image that no node can describe at the moment."""
    return RefusedError(
        503,
        f"no node with the image {shorten(image)} answers: try again when a node runs; "
        "`prismctl image ls` shows where its copies are",
    )


def unknown_template(template: str) -> NotFoundError:
    """Return the error for a template that the project does not have."""
    return NotFoundError(
        f"template {shorten(template)} does not exist; build it with Template.build, or get an "
        "image with this name with `prismctl image pull`"
    )
