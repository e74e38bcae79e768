"""Creates sandboxes from E2B's requests."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.cleanup import complete
from prism_client.aio.connection import Connection
from prism_client.aio.operations import commands
from prism_client.aio.operations.images import get_snapshot, new_request
from prism_client.aio.operations.lifecycle import delete_sandbox, start_sandbox
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.regions import list_regions
from prism_client.aio.options import SandboxOptions
from prism_client.aio.watching import wait_for_start
from prism_contract.errors import InvalidArgumentError, NotFoundError, PrismError
from prism_contract.image_names import SNAPSHOT
from prism_contract.limits import TTL_S_MAX
from prism_contract.names import HOST_IMAGE
from prism_contract.reasons import has_trait
from prism_contract.regions import HERE, is_region_pattern, matches, validate_patterns
from prism_gateway.cluster import for_client
from prism_gateway.e2b.api.network import make_network
from prism_gateway.e2b.api.shapes import TEMPLATE_DEFAULT
from prism_gateway.e2b.fields import (
    get_flag,
    get_number,
    get_object,
    get_text,
    get_texts,
    request_id_of,
)
from prism_gateway.e2b.interpreter.start import prestart_interpreter
from prism_gateway.e2b.lifecycle import TIMEOUT_DEFAULT_S, first_ttl_s, get_retention
from prism_gateway.e2b.records import Record, read_record, without_record
from prism_gateway.e2b.settings import INTERPRETER_TEMPLATE, OWN_TEMPLATES, Settings
from prism_gateway.e2b.templates.names import to_snapshot
from prism_gateway.e2b.templates.prepared import prepare, prepared_name
from prism_gateway.e2b.templates.programs import (
    TemplateSettings,
    find_template,
    find_template_settings,
    unknown_template,
)
from prism_gateway.e2b.templates.snapshots import find_snapshot, has_snapshot
from prism_gateway.e2b.users import USER, add_user
from prism_gateway.e2b.volumes.names import find_volume

#: Key of the metadata that chooses the region, since E2B's SDKs have no option for it.
_REGION: Final = "prism-region"
#: Release 1 of E2B's packages. They send no token with `run_code`, unlike release 2.
_FIRST_RELEASE: Final = re.compile(r"e2b-(js|python)-sdk/1\.")
#: Clients that send `allow_internet_access: true` also if their user has not asked for it: E2B's
#: packages before 2.51, and NeMo Gym.
_ALWAYS_ASKS: Final = re.compile(r"e2b-(js|python)-sdk/(1|2\.([1-4]?[0-9]|50))\.|\bnemo-gym/")


async def create(
    connect: Callable[[str], Connection],
    fields: Mapping[str, Any],
    settings: Settings,
    headers: Mapping[str, str],
) -> pb.Sandbox:
    """Create a sandbox, and wait until it accepts commands.

    Args:
        connect: Returns the client's connection to a region.
        fields: The fields of the request.
        settings: The settings of this API.
        headers: The headers of the request. A repeated request with the same `Idempotency-Key`
            returns the same sandbox.

    Raises:
        InvalidArgumentError: A field is invalid, or asks for something that Prism does not have.
        NotFoundError: The project has no such template.
    """
    record = _make_record(fields, headers)
    timeout_s = _get_timeout(fields)
    allowed = {"allow_internet_access": _wants_internet(fields, record, headers)}
    network = make_network(
        get_object(fields, "network") | allowed, has_internet=settings.has_internet
    )
    region = record.metadata.get(_REGION, "")
    if region:
        validate_patterns(region, f"metadata.{_REGION}")
    connection, image, snapshot, program = await _resolve_template(
        connect, region, record, settings
    )
    options: SandboxOptions = {
        "env": get_texts(fields, "envVars"),
        **program.sizes(),
        **program.parse_limits(fields),
    }
    if snapshot:
        options["snapshot"] = snapshot
    if settings.history_s is not None:
        options["history"] = settings.history_s
    if settings.model:
        options["model"] = settings.model
    if record.metadata.get("runtime") == "verifiers":
        # Its agents run inside, so a repeated command would begin a whole episode again.
        options["repeat_with_network"] = False
    options["volumes"] = volumes = await _find_volumes(connection, fields)
    if ttl_s := first_ttl_s(record, timeout_s):
        options["ttl"] = ttl_s
    request, _ = await new_request(connection, image, options)
    request.request_id = request_id_of(headers)
    request.spec.ClearField("network")
    if network:
        request.spec.network.CopyFrom(network)
    _write_labels(request.spec, record, program)
    prepared = prepared_name(program, request.spec)
    resumed = prepared and await _start_from_prepared_snapshot(connection, request, prepared)
    # The client may send its idempotency key again. If not, the timeout ends the sandbox.
    sandbox = resumed or (await start_sandbox(connection, request, may_be_repeated=True))[1]
    connection = connection.to(sandbox)
    try:
        if not resumed:
            await _set_up(connection, sandbox, program, volumes.values(), prepared)
            if record.template == INTERPRETER_TEMPLATE:
                await prestart_interpreter(connection, sandbox.id)
        # The node takes commands before it has reported the start. This waits for the report.
        await wait_for_start(connection, sandbox)
    except BaseException:
        # If the delete fails, the sandbox's timeout still applies.
        with suppress(PrismError):
            await complete(lambda: delete_sandbox(connection, sandbox.id))
        raise
    return sandbox


def _wants_internet(
    fields: Mapping[str, Any], record: Record, headers: Mapping[str, str]
) -> bool | None:
    """Return the user's choice; None if there is none, or if it looks like a client's default."""
    wanted = get_flag(fields, "allow_internet_access")
    # Harbor sends true for each task that does not forbid the internet.
    is_harbor = "harbor.trial_name" in record.metadata
    is_default = is_harbor or _ALWAYS_ASKS.search(headers.get("user-agent", ""))
    return None if wanted and is_default else wanted


def _write_labels(spec: pb.SandboxSpec, record: Record, program: TemplateSettings) -> None:
    """Store a record in the labels of a new sandbox, with its user and its directory."""
    # A snapshot has the labels of its sandbox, with the user and the directory of the template.
    inherited = read_record(spec.labels)
    record = replace(
        record,
        user=inherited.user or program.user,
        directory=inherited.directory or program.directory,
    )
    other_labels = without_record(spec.labels)
    spec.labels.clear()
    spec.labels.update({**other_labels, **record.to_labels()})


async def _set_up(
    connection: Connection,
    sandbox: pb.Sandbox,
    program: TemplateSettings,
    volumes: Collection[str],
    prepared: str,
) -> None:
    """Add E2B's user, start the template's program, and save the checkpoint `prepared`, if any."""
    reference = for_client(connection, sandbox)
    await add_user(reference)
    if volumes:
        await _give_to_user(reference, volumes)
    await program.start(reference)
    if prepared:
        await prepare(connection, program, sandbox, prepared)


async def _start_from_prepared_snapshot(
    connection: Connection, request: pb.CreateSandboxRequest, name: str
) -> pb.Sandbox | None:
    """Start a sandbox from the template's checkpoint; None if that is not possible.

    If the start fails, `request` gets another id, because the attempt has used its id.
    """
    try:
        snapshot = await get_snapshot(connection, name, here_only=True)
    except NotFoundError:
        return None
    if snapshot.name != name or not snapshot.memory_format or not snapshot.redundancy.reachable:
        return None
    resuming = pb.CreateSandboxRequest()
    resuming.CopyFrom(request)
    resuming.spec.image = SNAPSHOT + name
    resuming.spec.runtime = snapshot.spec.runtime
    try:
        _, resumed = await start_sandbox(
            connection, resuming, may_be_repeated=True, until_ready=True
        )
    except PrismError as error:
        # A repeated request finds the failed sandbox deleted, and the failure in the cause.
        if any(has_trait(each, "bad_snapshot") for each in (error.reason, error.cause)):
            request.request_id = request.request_id and f"{request.request_id}-image"
        # A reused id: the client repeats a request that has started its sandbox from the image.
        elif error.reason != "REQUEST_ID_REUSED":
            raise
        return None
    return resumed


async def _resolve_template(
    connect: Callable[[str], Connection], region: str, record: Record, settings: Settings
) -> tuple[Connection, str, str, TemplateSettings]:
    """Return the connection for a new sandbox, its image, its snapshot and its program.

    A template is a snapshot or an image that is stored in the cluster. The sandbox starts in the
    template's region. A template is never pulled from a registry, where the same name could refer
    to an untrusted image.

    Raises:
        InvalidArgumentError: The client has chosen regions that do not include the template's
            region.
        NotFoundError: The project has no such template.
    """
    template = record.template
    first_region = region if region and not is_region_pattern(region) else HERE
    named_image = record.metadata.get(settings.image_key, "") if settings.image_key else ""
    if template in OWN_TEMPLATES:
        image = named_image or settings.image
        return (
            connect(region),
            image,
            "",
            await find_template_settings(connect(first_region), image) or TemplateSettings(),
        )
    if named_image:
        raise InvalidArgumentError(
            f"metadata.{settings.image_key}: name either an image or a template", field="metadata"
        )
    name = "" if ":" in template or "/" in template else to_snapshot(template)
    if name and await has_snapshot(connect(first_region), name):
        return (
            await _connect_to_template_region(connect, region, template, first_region),
            HOST_IMAGE,
            name,
            TemplateSettings(),
        )
    for template_region in dict.fromkeys((first_region, HERE)):
        with suppress(NotFoundError):
            program = await find_template(connect(template_region), template)
            break
    else:
        if not name or not (template_region := await find_snapshot(connect(""), name)):
            raise unknown_template(template)
        return (
            await _connect_to_template_region(connect, region, template, template_region),
            HOST_IMAGE,
            name,
            TemplateSettings(),
        )
    return (
        await _connect_to_template_region(connect, region, template, template_region),
        program.reference,
        "",
        program,
    )


async def _connect_to_template_region(
    connect: Callable[[str], Connection], wanted: str, template: str, source_region: str
) -> Connection:
    """Return the connection to the region of a template, if the client's choice allows it."""
    if wanted not in ("", source_region):
        regions = await list_regions(connect(""))
        name = (
            next(each.name for each in regions if each.is_here)
            if source_region == HERE
            else source_region
        )
        if not matches(name, wanted):
            raise InvalidArgumentError(
                f"metadata.{_REGION}: the template {template} is only in the region {name}",
                field="metadata",
            )
    return connect(source_region)


async def _find_volumes(connection: Connection, fields: Mapping[str, Any]) -> dict[str, str]:
    """Return the paths of the volumes that a sandbox shall mount, by their names."""
    mounts = fields.get("volumeMounts") or []
    if not isinstance(mounts, list) or not all(isinstance(each, dict) for each in mounts):
        raise InvalidArgumentError("volumeMounts: must be a list of objects", field="volumeMounts")
    paths = {get_text(each, "name"): get_text(each, "path") for each in mounts}
    if len(paths) < len(mounts):
        raise InvalidArgumentError(
            "volumeMounts: mount each volume only once", field="volumeMounts"
        )
    for name in paths:
        # Prism itself would create a missing volume.
        await find_volume(connection, name)
    return paths


async def _give_to_user(sandbox: SandboxRef, directories: Iterable[str]) -> None:
    """Let the user write to the volumes that are new. They belong to root."""
    command = 'for each do [ "$(stat -c %u%a "$each")" != 0755 ] || chown "$0:" "$each"; done'
    argv = ["/bin/sh", "-c", command, USER, *directories]
    await commands.run(sandbox, argv, user="root", check=True, helper=True)


def _get_timeout(fields: Mapping[str, Any]) -> int:
    return get_number(fields, "timeout", 1, TTL_S_MAX) or TIMEOUT_DEFAULT_S


def _make_record(fields: Mapping[str, Any], headers: Mapping[str, str]) -> Record:
    network = get_object(fields, "network")
    secure = get_flag(fields, "secure")
    pauses_at_timeout = get_flag(fields, "autoPause")
    wakes = bool(get_flag(get_object(fields, "autoResume"), "enabled"))
    if wakes and not pauses_at_timeout:
        raise InvalidArgumentError("autoResume: needs autoPause; set that too", field="autoResume")
    return Record(
        metadata=get_texts(fields, "metadata"),
        template=get_text(fields, "templateID", TEMPLATE_DEFAULT),
        is_open=secure is False,
        has_open_interpreter=secure is None
        and bool(_FIRST_RELEASE.match(headers.get("user-agent", ""))),
        is_private=get_flag(network, "allowPublicTraffic") is False,
        pause_s=_get_timeout(fields) if pauses_at_timeout else 0,
        retention_s=get_retention(fields),
        keeps_memory=get_flag(fields, "autoPauseMemory") is not False,
        host=get_text(network, "maskRequestHost"),
        wakes=wakes,
    )
