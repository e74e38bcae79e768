"""Routes for images. The images belong to the project in the cluster, and outlive the engine."""

import fnmatch
import json
import re
from collections.abc import Coroutine
from typing import IO, Any, Final

from prism.image.v1 import image_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.docker.engine import Engine, route
from prism_cli.docker.http import Call, DockerError, refuse, status_of
from prism_cli.docker.images import (
    configuration_of,
    is_id_of,
    join_reference,
    tags_of,
    untagged_reference,
)
from prism_cli.docker.routes import blanks
from prism_cli.docker.tar import spooled
from prism_cli.docker.values import Fields, Filters, format_time
from prism_client.aio.binds import MARK
from prism_client.aio.operations.images import (
    commit_disk,
    delete_image,
    export_image,
    import_image,
    pull_image,
    push_image,
)
from prism_client.aio.operations.lifecycle import start_sandbox
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.failures import error_of
from prism_contract.errors import InvalidArgumentError, NotFoundError, PrismError
from prism_contract.image_names import parse_image, short_name, without_tag
from prism_contract.reasons import has_trait

#: The settings of a container that an image can have.
_IMAGE_SETTINGS: Final = (
    *("Cmd", "Entrypoint", "Env", "ExposedPorts", "Healthcheck", "Labels", "Shell", "StopSignal"),
    *("User", "Volumes", "WorkingDir"),
)


async def with_progress(engine: Engine, call: Call, work: Coroutine[Any, Any, None]) -> None:
    """Run an image operation. Once the response has begun, errors are sent in its stream."""
    try:
        await call.cancel_on_disconnect(work)
    except PrismError as error:
        if not call.has_begun:
            raise
        await call.write_json({"errorDetail": {"message": error.message}, "error": error.message})
    finally:
        engine.images.forget()


def new_reference(engine: Engine, name: str) -> str:
    """Return the reference for a new image with this name, or without a tag."""
    if not name:
        engine.created.add(reference := untagged_reference())
        return reference
    try:
        return str(parse_image(name))
    except InvalidArgumentError as error:
        raise DockerError(400, f"invalid reference format: {error.message}") from None


def emit_image_event(engine: Engine, action: str, digest: str, reference: str) -> None:
    """Record an image event, and invalidate the image cache."""
    engine.images.forget()
    engine.events.add("image", action, digest, {"name": short_name(reference)})


async def _store(
    engine: Engine, file: IO[bytes], name: str = "", *, rootfs: bool = False
) -> list[pb.Image]:
    answer = await import_image(engine.connection, file, name, rootfs=rootfs)
    for failure in answer.failures:
        raise error_of(failure)
    return list(answer.images)


async def add_tag(engine: Engine, image: pb.Image, source: str, target: str) -> None:
    """Add a reference to an image. The API has no such call, so export and import the image."""
    if target not in image.references:
        async with spooled(export_image(engine.connection, source)) as file:
            await _store(engine, file, target)
    emit_image_event(engine, "tag", image.digest, target)


async def _find_on_all_nodes(engine: Engine, name: str) -> tuple[str, pb.Image]:
    """Return a reference of an image, and the image with the names that it has on any node."""
    reference, image = await engine.images.find(name)
    return reference, await engine.images.get(image.digest)


async def _read_labels(engine: Engine, listed: pb.Image) -> dict[str, str] | None:
    """Return the labels of a listed image, or None if it has been removed meanwhile."""
    try:
        image = await engine.images.get(listed.references[0])
    except NotFoundError:
        return None
    return Fields(configuration_of(image).get("config") or {}).labels()


def _create_ns(image: pb.Image) -> int:
    """Return the creation time of the oldest copy of an image."""
    return min((it.create_time.ToNanoseconds() for it in image.copies), default=0)


def _digests(image: pb.Image) -> list[str]:
    return [short_name(each) for each in image.references if "@" in each]


def _matches(name: str, patterns: list[str]) -> bool:
    """Return whether a name or its repository matches. As in Docker, `*` matches no slash."""
    repository = without_tag(name.partition("@")[0])
    return any(
        fnmatch.fnmatch(it, each) and it.count("/") == each.count("/")
        for each in patterns
        for it in (name, repository)
    )


@route("GET", "/images/json")
async def list_all(engine: Engine, call: Call) -> Any:
    """Return the images that any node has."""
    filters = Filters(call, ("before", "dangling", "label", "reference", "since", "until"))
    summaries = []
    before_ns, since_ns = [
        [_create_ns((await _find_on_all_nodes(engine, it))[1]) for it in filters.values(name)]
        for name in ("before", "since")
    ]
    patterns = filters.values("reference") or call.texts("filter")
    for image in await engine.images.all():
        tags = [it for it in tags_of(image) if not patterns or _matches(it, patterns)]
        digests = [it for it in _digests(image) if not patterns or _matches(it, patterns)]
        is_dangling = not tags + digests
        if (patterns and is_dangling) or not filters.allow_truth("dangling", is_dangling):
            continue
        create_ns = _create_ns(image)
        is_between = max(since_ns, default=-1) < create_ns < min(before_ns, default=create_ns + 1)
        if not is_between or not filters.allow_until(create_ns):
            continue
        # The cluster's list has no labels. A call per image is slow, so do it only for filters.
        labels = await _read_labels(engine, image) if patterns or filters.values("label") else {}
        if labels is not None and filters.allow_labels(labels):
            summaries.append(
                {
                    "Id": image.digest,
                    "ParentId": "",
                    "RepoTags": tags,
                    "RepoDigests": digests,
                    "Created": create_ns // 10**9,
                    "Size": image.size_bytes,
                    "SharedSize": -1,
                    "Containers": -1,
                    "Labels": labels,
                }
            )
    return sorted(summaries, key=lambda each: -each["Created"])


@route("GET", "/images/{}/json")
async def inspect(engine: Engine, _: Call, name: str) -> Any:
    """Return the details of an image."""
    image = (await _find_on_all_nodes(engine, name))[1]
    configuration = configuration_of(image)
    return {
        "Id": image.digest,
        "RepoTags": tags_of(image),
        "RepoDigests": _digests(image),
        "Parent": engine.parents.get(image.digest, ""),
        "Comment": "",
        "Created": configuration.get("created", ""),
        "Author": configuration.get("author", ""),
        "Config": blanks.CONFIG | (configuration.get("config") or {}),
        "ContainerConfig": blanks.CONFIG,
        "DockerVersion": "",
        "Architecture": configuration.get("architecture", ""),
        "Os": configuration.get("os", "linux"),
        "Size": image.size_bytes,
        "RootFS": {
            "Type": "layers",
            "Layers": (configuration.get("rootfs") or {}).get("diff_ids", []),
        },
        "Metadata": {"LastTagTime": format_time(0)},
        **blanks.STORAGE,
    }


@route("GET", "/images/{}/history")
async def history(engine: Engine, _: Call, name: str) -> Any:
    """Return the steps that have made an image, the last one first."""
    image = (await engine.images.find(name))[1]
    steps = [
        {"Id": "<missing>", "Created": 0, "Size": 0, "Tags": None, "Comment": ""}
        | {"CreatedBy": each.get("created_by", "")}
        for each in reversed(configuration_of(image).get("history") or [{}])
    ]
    steps[0] |= {"Id": image.digest, "Tags": tags_of(image), "Size": image.size_bytes}
    return steps


@route("POST", "/images/create")
async def create(engine: Engine, call: Call) -> None:
    """Pull an image on a node, or import one from an archive of a root file system."""
    await engine.check_platform(call)
    engine.warn_ignored_parameters(call, "an import", "message")
    if name := call.text("fromImage"):
        if not call.text("tag") and ":" not in name.rpartition("/")[2]:
            raise refuse("pulling all tags of an image", "name one tag")
        await with_progress(
            engine, call, _pull(engine, call, join_reference(name, call.text("tag")))
        )
        return
    if call.text("fromSrc") != "-":
        raise refuse("importing from a URL", "download the file, and import it")
    repository = call.text("repo")
    reference = new_reference(engine, repository and join_reference(repository, call.text("tag")))
    async with spooled(call.body()) as file:
        (image,) = await _store(engine, file, reference, rootfs=True)
    digest = image.digest
    if changes := _changes(call):
        request = sandbox_pb2.CreateSandboxRequest()
        request.spec.CopyFrom(engine.template.spec)
        request.spec.image = reference
        request.spec.history.FromSeconds(0)
        request.spec.ClearField("on_node_loss")
        async with AsyncSandbox(*await start_sandbox(engine.connection, request)) as sandbox:
            # Wait for the sandbox, which may still be starting.
            await sandbox.info()
            digest = await sandbox.commit(reference, changes=changes)
    emit_image_event(engine, "import", digest, reference)
    call.begin()
    await call.write_json({"status": digest})


def _changes(call: Call) -> list[str]:
    return [line for each in call.texts("changes") for line in each.splitlines() if line]


async def _pull(engine: Engine, call: Call, name: str) -> None:
    reference = new_reference(engine, name)
    parts = parse_image(reference)
    shown = short_name(reference)
    try:
        async for each in pull_image(engine.connection, pb.PullImageRequest(image=reference)):
            # Until the registry has responded, an error must be reported as an HTTP status.
            if not call.has_begun and (each.total_bytes or each.HasField("image")):
                call.begin()
                source = f"Pulling from {parts.repository}"
                await call.write_json({"status": source, "id": parts.tag or parts.digest})
            if each.HasField("image"):
                await call.write_json({"status": f"Status: Downloaded newer image for {shown}"})
            elif call.has_begun:
                detail = {"current": each.done_bytes, "total": each.total_bytes}
                progress = {"status": "Downloading", "id": each.node_name, "progressDetail": detail}
                await call.write_json(progress)
    except PrismError as error:
        if has_trait(error.reason, "no_image") or status_of(error) == 404:
            text = f"pull access denied for {shown}, repository does not exist or may require login"
            raise DockerError(404, f"{text}: {error.message}") from None
        raise
    emit_image_event(engine, "pull", shown, reference)


@route("POST", "/images/{}/push")
async def push(engine: Engine, call: Call, name: str) -> None:
    """Let a node send an image to its registry, with the credentials of the project."""
    name = join_reference(name, call.text("tag"))
    references = []
    if not re.search("[:@][^/]*$", name):  # docker push --all-tags
        prefix = new_reference(engine, name).removesuffix("latest")
        known = {each for image in await engine.images.all() for each in image.references}
        references = sorted(each for each in known if each.startswith(prefix) and "@" not in each)
    references = references or [(await engine.images.find(name))[0]]

    async def send() -> None:
        call.begin()
        for reference in references:
            await call.write_json({"status": f"The push refers to repository [{reference}]"})
            pushed = await push_image(engine.connection, reference)
            await call.write_json({"status": "Pushed", "id": pushed.node_name})

    await with_progress(engine, call, send())


@route("POST", "/images/{}/tag")
async def tag(engine: Engine, call: Call, name: str) -> None:
    """Give an image another name."""
    if not call.text("repo"):
        raise DockerError(400, "repository name must have at least one component")
    source, image = await engine.images.find(name)
    target = new_reference(engine, join_reference(call.text("repo"), call.text("tag")))
    await add_tag(engine, image, source, target)
    call.respond(201)


@route("GET", "/images/(?:{}/)?get")
async def save(engine: Engine, call: Call, name: str | None) -> None:
    """Send an image as an archive."""
    names = [name] if name else call.texts("names")
    if len(names) != 1:
        raise refuse("saving several images at once", "save each one")
    reference, _ = await engine.images.find(names[0])
    async for data in export_image(engine.connection, reference):
        if not call.has_begun:
            call.begin("application/x-tar")
        await call.write(data)


@route("POST", "/images/load")
async def load(engine: Engine, call: Call) -> None:
    """Store the images of an archive."""

    async def store(file: IO[bytes]) -> None:
        call.begin()
        for image in await _store(engine, file):
            for reference in image.references:
                emit_image_event(engine, "load", image.digest, reference)
                await call.write_json({"stream": f"Loaded image: {short_name(reference)}\n"})

    async with spooled(call.body()) as file:
        await with_progress(engine, call, store(file))


@route("POST", "/images/prune")
async def prune(engine: Engine, call: Call) -> Any:
    """Remove the untagged images that this engine has created. Other users may need the rest."""
    filters = Filters(call, ("dangling", "label", "label!", "until"))
    removed = []
    size_bytes = 0
    used = {each.image_id for each in engine.containers.values()}
    for image in await engine.images.all():
        is_unused = engine.created.issuperset(image.references) and image.digest not in used
        is_unused = is_unused and filters.allow_until(_create_ns(image))
        labels = await _read_labels(engine, image) if is_unused else None
        if labels is not None and filters.allow_labels(labels):
            removed += await _delete(engine, image, list(image.references))
            size_bytes += image.size_bytes
    return {"ImagesDeleted": removed or None, "SpaceReclaimed": size_bytes}


@route("DELETE", "/images/{}")
async def remove(engine: Engine, call: Call, name: str) -> Any:
    """Remove an image's name from the whole cluster. Removing the last name removes the image."""
    engine.images.forget()
    (reference, image) = await _find_on_all_nodes(engine, name)
    force = call.flag("force")
    tags = tags_of(image)
    is_id = is_id_of(name, image.digest) and f"{name}:latest" not in tags
    if is_id and len(tags) > 1 and not force:
        why = "image is referenced in multiple repositories"
        raise DockerError(409, f"conflict: unable to delete {name} (must be forced) - {why}")
    is_last = is_id or tags in ([], [short_name(reference)])
    users = [each.id for each in engine.containers.values() if each.image_id == image.digest]
    if is_last and users and not force:
        why = f"container {users[0][:12]} is using its referenced image {image.digest[7:19]}"
        what = f'repository reference "{name}"'
        raise DockerError(409, f"conflict: unable to remove {what} (must force) - {why}")
    references = list(image.references) if is_last else [reference]
    return await _delete(engine, image, references)


async def _delete(engine: Engine, image: pb.Image, references: list[str]) -> list[dict[str, str]]:
    done = []
    for reference in references:
        is_removed, failures = await delete_image(engine.connection, reference)
        if not is_removed:
            raise error_of(failures[0])
        for failure in failures:
            engine.warn(f"node {failure.node_name} may still have {reference}: {failure.message}")
        emit_image_event(engine, "untag", image.digest, reference)
        if short_name(reference) in tags_of(image):
            done.append({"Untagged": short_name(reference)})
    return done + ([{"Deleted": image.digest}] if len(references) == len(image.references) else [])


def _merge_config(config: dict[str, Any], given: Fields) -> dict[str, Any]:
    """Return a container's settings with those of a commit. Maps and variables are merged."""
    merged = config | {key: value for key, value in given.raw.items() if value}
    for key in ("ExposedPorts", "Labels", "Volumes"):
        merged[key] = (config.get(key) or {}) | given.part(key).raw
    names = {each.partition("=")[0] for each in given.texts("Env")}
    kept = [each for each in config.get("Env") or () if each.partition("=")[0] not in names]
    return merged | {"Env": given.texts("Env") + kept}


@route("POST", "/commit")
async def commit(engine: Engine, call: Call) -> None:
    """Make an image of the files and the settings of a container, without its mounts."""
    given = await call.json()
    container = engine.container(call.text("container"))
    engine.warn_ignored_parameters(call, "a commit", "author comment")
    config = _merge_config(container.settings.config, Fields(given))
    repository = call.text("repo")
    request = pb.CommitSandboxRequest(
        image=new_reference(engine, repository and join_reference(repository, call.text("tag"))),
        changes=_changes(call),
        settings_json=json.dumps({key: config[key] for key in _IMAGE_SETTINGS if config.get(key)}),
        exclude=[MARK, *(each.target for each in container.settings.mounts)],
    )
    async with container.files() as box:
        # Wait for the sandbox, which may still be starting.
        await box.handle.info()
        request.sandbox = box.sandbox.id
        image = await commit_disk(box.connection, request)
    engine.images.forget()
    engine.parents[image.digest] = container.image_id
    container.emit_event("commit")
    call.respond(201, {"Id": image.digest})
