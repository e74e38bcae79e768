"""The handlers for templates."""

import re
import uuid
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from prism.image.v1 import image_pb2
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import delete_image, delete_snapshot, get_image
from prism_client.aio.options import SandboxOptions
from prism_client.failures import error_of
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.image_names import parse_image
from prism_contract.limits import DISK_BYTES_MAX, MIB
from prism_contract.names import HOST_IMAGE, shorten
from prism_gateway.cluster import Cluster, may_run_programs, public_id
from prism_gateway.e2b.fields import (
    charge,
    get_list,
    get_number,
    get_text,
    parse_count,
    parse_limit,
    read_fields,
    route,
)
from prism_gateway.e2b.settings import EVERYWHERE, OWN_TEMPLATES, Settings
from prism_gateway.e2b.templates import records
from prism_gateway.e2b.templates.builds import Build, Builds
from prism_gateway.e2b.templates.catalog import (
    Catalog,
    Tag,
    copy_image,
    describe_builds,
    describe_tags,
    describe_templates,
)
from prism_gateway.e2b.templates.labels import Details
from prism_gateway.e2b.templates.names import (
    DEFAULT_TAG,
    split_reference,
    to_image,
    to_snapshot,
    without_tag,
)
from prism_gateway.e2b.templates.programs import (
    CPU_RANGE,
    MEMORY_RANGE,
    TemplateSettings,
    find_template,
    sizes_of,
)
from prism_gateway.e2b.templates.recipes import check_hash, make_recipe
from prism_gateway.e2b.templates.snapshots import find_snapshot, has_snapshot
from prism_gateway.hosts import Headers, came_by_https
from prism_gateway.responses import RefusedError, read_chunks

#: A request with more tags is refused.
_TAGS_MAX: Final = 10
_BUILD_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
#: Whether a level of the log includes the output of builds.
_LEVELS: Final = {"debug": True, "info": True, "warn": False, "error": False}
#: E2B's own base image. The gateway replaces it with the operator's image.
_BASE_IMAGE: Final = "e2bdev/base"


class Templates:
    """The handlers for templates.

    Args:
        connect: Returns the connection of a request.
        cluster: Access to the cluster.
        settings: The settings of this API.
        builds: The builds of this gateway.
    """

    def __init__(
        self,
        connect: Callable[[Request], Connection],
        cluster: Cluster,
        settings: Settings,
        builds: Builds,
    ) -> None:
        self._connect = connect
        self._cluster = cluster
        self._settings = settings
        self._builds = builds
        self._catalog = Catalog()

    def routes(self) -> list[Route]:
        """Return the paths with their handlers."""
        template_path = "/templates/{name:path}"
        return [
            route("POST /v3/templates", self._create),
            route("GET /templates/aliases/{name:path}", self._get_alias),
            route(f"GET {template_path}/files/{{hash}}", self._expect_file),
            route("PUT /template-files/{sandbox}/{token}", self._write_file),
            route("POST /templates/tags", self._assign_tags),
            route("DELETE /templates/tags", self._remove_tags),
            route(f"GET {template_path}/tags", self._list_tags),
            route("GET /templates", self._list),
            route("GET /v2/templates", self._list),
            route(f"POST /v2{template_path}/builds/{{build}}", self._start),
            route(f"GET {template_path}/builds/{{build}}/status", self._get_status),
            route(f"GET {template_path}/builds", self._list_builds),
            route(f"GET /v2{template_path}", self._get),
            route(f"GET {template_path}", self._get_with_builds),
            route(f"DELETE {template_path}", self._delete),
        ]

    async def _authorize(self, request: Request) -> Connection:
        connection = self._connect(request)
        if not await may_run_programs(connection):
            raise RefusedError(403, "building templates needs a token with the role user")
        return connection

    async def _create(self, request: Request) -> Response:
        connection = await self._authorize(request)
        fields = await read_fields(request, connection)
        given = get_text(fields, "name") or get_text(fields, "alias")
        name = without_tag(given)
        tag = given.removeprefix(name).removeprefix(":")
        tags = list(dict.fromkeys([*([tag] if tag else []), *_get_tags(fields)])) or [DEFAULT_TAG]
        build_id = str(uuid.uuid4())
        # The build's id is a tag too, so its image stays when a later build takes the other tags.
        images = (to_image(name, build_id), *(_new_image(name, each) for each in tags))
        build = Build(name, images, _get_sizes(fields), build_id)
        await self._builds.add(connection, build)
        body = {
            "templateID": name,
            "buildID": build.id,
            "public": False,
            "tags": tags,
        }
        return JSONResponse({**body, "names": [name], "aliases": [name]}, 202)

    async def _expect_file(self, request: Request) -> Response:
        connection = await self._authorize(request)
        name = request.path_params["name"]
        files_hash = request.path_params["hash"]
        check_hash(files_hash)
        found = await records.find_records(connection, name)
        if not found:
            raise NotFoundError(
                f"no build of template {shorten(name)} waits for files; build again"
            )
        key = await self._settings.keys.find(connection)
        token = self._settings.access.token(f"{found[0].id}/{files_hash}", key, "upload")
        host = request.headers.get("host", self._settings.domain)
        scheme = "https" if came_by_https(Headers(request.scope["headers"])) else request.url.scheme
        prefix = "/e2b" if request.scope["raw_path"].startswith(b"/e2b/") else ""
        url = f"{scheme}://{host}{prefix}/template-files/{public_id(found[0])}/{files_hash}.{token}"
        return JSONResponse({"present": False, "url": url}, 201)

    async def _write_file(self, request: Request) -> Response:
        """Write a file of a build. Its URL contains a token for it."""
        connection, sandbox_id = self._cluster.find(request.path_params["sandbox"])
        files_hash, _, token = request.path_params["token"].partition(".")
        if not await self._settings.access.admit(f"{sandbox_id}/{files_hash}", token, "upload"):
            raise RefusedError(403, "the URL is not valid; build again")
        charge(request, self._cluster, connection)
        chunks = read_chunks(request.receive)
        await records.write_upload(connection, sandbox_id, files_hash, chunks)
        return Response(status_code=200)

    async def _start(self, request: Request) -> Response:
        connection = await self._authorize(request)
        fields = await read_fields(request, connection)
        build = await self._builds.find(connection, request.path_params["build"])
        start = get_text(fields, "startCmd")
        ready = get_text(fields, "readyCmd")
        details = msgspec.structs.replace(build.details, build=build.id, start=start, ready=ready)
        base = await self._find_base(connection, fields)
        recipe = make_recipe(base.reference, fields, base.pass_on(details), base.directory)
        options: SandboxOptions = {**self._stage_options(), **sizes_of(details)}
        await self._builds.start(connection, build, recipe, options)
        return Response(status_code=202)

    def _stage_options(self) -> SandboxOptions:
        """Return the options of the sandboxes in which templates are built."""
        return {"allow": [EVERYWHERE], "allow_dns": ["*"]} if self._settings.has_internet else {}

    async def _find_base(
        self, connection: Connection, fields: Mapping[str, Any]
    ) -> TemplateSettings:
        """Return the image from which a template starts, with the settings that it inherits."""
        image = get_text(fields, "fromImage")
        template = get_text(fields, "fromTemplate")
        if bool(image) == bool(template):
            raise InvalidArgumentError("fromImage: give either this or fromTemplate")
        if (image or template) in OWN_TEMPLATES or image == _BASE_IMAGE:
            image = self._settings.image
            if image == HOST_IMAGE:
                raise InvalidArgumentError(
                    "the template base is the node's own system here, which no image can start "
                    "from: use from_image, or ask the operator to set --e2b-image"
                )
        if image:
            return TemplateSettings(reference=str(parse_image(image, "fromImage")))
        return await find_template(connection, template)

    async def _get_status(self, request: Request) -> Response:
        parameters = request.query_params
        offset = parse_count(parameters, "logsOffset") or 0
        limit = parse_limit(parameters)
        has_output = _LEVELS.get(parameters.get("level", "info"))
        if has_output is None:
            raise InvalidArgumentError(f"level: use one of {', '.join(_LEVELS)}", field="level")
        build = await self._builds.find(self._connect(request), request.path_params["build"])
        return JSONResponse(build.describe(offset, limit if has_output else 0))

    async def _list(self, request: Request) -> Response:
        """List the templates that clients of the project have built."""
        limit = parse_limit(request.query_params)
        after = request.query_params.get("nextToken", "")
        found = describe_templates(await self._catalog.find(self._connect(request)))
        found = [each for each in found if each["templateID"] > after]
        token = {"X-Next-Token": found[limit - 1]["templateID"]} if len(found) > limit else None
        return JSONResponse(found[:limit], headers=token)

    async def _find_tags(self, request: Request) -> list[Tag]:
        """Return the tags of the template in the path of a request.

        Raises:
            NotFoundError: There is no such template.
        """
        name = without_tag(request.path_params["name"])
        tags = await self._catalog.find(self._connect(request), name) if name else []
        if not tags:
            raise NotFoundError(f"template {shorten(name)} was not found")
        return tags

    async def _get(self, request: Request) -> Response:
        [template] = describe_templates(await self._find_tags(request))
        return JSONResponse(template)

    async def _get_with_builds(self, request: Request) -> Response:
        tags = await self._find_tags(request)
        [template] = describe_templates(tags)
        builds, headers = describe_builds(tags, request.query_params)
        return JSONResponse({**template, "builds": builds}, headers=headers)

    async def _list_builds(self, request: Request) -> Response:
        builds, headers = describe_builds(await self._find_tags(request), request.query_params)
        return JSONResponse(builds, headers=headers)

    async def _list_tags(self, request: Request) -> Response:
        return JSONResponse(describe_tags(await self._find_tags(request)))

    async def _assign_tags(self, request: Request) -> Response:
        connection = await self._authorize(request)
        fields = await read_fields(request, connection)
        target = get_text(fields, "target")
        tags = _get_tags(fields)
        name = without_tag(target)
        image = to_image(target)
        images = [_new_image(name, each) for each in tags]
        known = await self._catalog.find(connection, name)
        build = next((each.build for each in known if to_image(name, each.name) == image), None)
        if build is None:
            raise NotFoundError(f"template {shorten(target)} was not found")
        for each in images:
            await copy_image(connection, image, each, self._stage_options())
        return JSONResponse({"tags": tags, "buildID": build}, 201)

    async def _remove_tags(self, request: Request) -> Response:
        connection = await self._authorize(request)
        fields = await read_fields(request, connection)
        name = get_text(fields, "name")
        images = dict.fromkeys(to_image(name, tag) for tag in _get_tags(fields))
        for image in images:
            await _get_image(connection, image)
        for image in images:
            await _remove_image(connection, image)
        return Response(status_code=204)

    async def _get_alias(self, request: Request) -> Response:
        connection = self._connect(request)
        name = request.path_params["name"]
        if name not in OWN_TEMPLATES and not await has_snapshot(connection, to_snapshot(name)):
            try:
                await _get_image(connection, name)
            except NotFoundError:
                if not await find_snapshot(connection, to_snapshot(name)):
                    raise
        return JSONResponse({"templateID": name, "public": False})

    async def _delete(self, request: Request) -> Response:
        """Delete a template. Snapshots are templates, too."""
        connection = self._connect(request)
        given = request.path_params["name"]
        name = to_snapshot(given)
        # The template my_app is not the snapshot my-app.
        if await has_snapshot(connection, name) and (
            name == given or not await self._catalog.find(connection, given)
        ):
            await delete_snapshot(connection, name)
            return Response(status_code=204)
        # A name without a tag deletes all tags of the template.
        if without_tag(given) == given:
            tags = await self._catalog.find(connection, given, needs_all=True)
            images = [to_image(given, tag.name) for tag in tags]
        else:
            images = []
        if not images and (region := await find_snapshot(connection, name)):
            await delete_snapshot(connection.in_region(region), name)
            return Response(status_code=204)
        for image in images or [to_image(given)]:
            await _get_image(connection, image)
            await _remove_image(connection, image)
        return Response(status_code=204)


def _get_tags(fields: Mapping[str, Any]) -> list[str]:
    tags = get_list(fields, "tags")
    if len(tags) > _TAGS_MAX:
        raise InvalidArgumentError(f"tags: use a list with up to {_TAGS_MAX} names", field="tags")
    if "" in tags:
        raise InvalidArgumentError("tags: a tag must not be empty", field="tags")
    return list(dict.fromkeys(tags))


def _get_sizes(fields: Mapping[str, Any]) -> Details:
    cpu = get_number(fields, "cpuCount", *CPU_RANGE)
    memory = get_number(fields, "memoryMB", *MEMORY_RANGE)
    return Details(
        cpu,
        memory,
        cpu_max=get_number(fields, "maxCpuCount", cpu or CPU_RANGE[0], CPU_RANGE[1]),
        memory_max=get_number(fields, "maxMemoryMB", memory or MEMORY_RANGE[0], MEMORY_RANGE[1]),
        disk=get_number(fields, "minFreeDiskMb", 0, DISK_BYTES_MAX // MIB),
    )


def _new_image(template: str, tag: str) -> str:
    """Return the image for a new template, or for a new tag of one.

    Raises:
        InvalidArgumentError: The name is reserved for other images.
    """
    if _BUILD_ID.fullmatch(tag):
        raise InvalidArgumentError(f"tags: {tag} looks like the id of a build; use another")
    image = to_image(template, tag)
    if split_reference(image)[0] != template or template in OWN_TEMPLATES:
        raise InvalidArgumentError(f"name: {shorten(template)} cannot be built; use another")
    return image


async def _remove_image(connection: Connection, image: str) -> None:
    is_removed, failures = await delete_image(connection, image)
    if not is_removed:
        raise error_of(failures[0])


async def _get_image(connection: Connection, name: str) -> image_pb2.Image:
    try:
        return await get_image(connection, to_image(name))
    except (NotFoundError, InvalidArgumentError):
        raise NotFoundError(f"template {shorten(name)} was not found") from None
