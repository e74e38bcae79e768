"""Builds an image from a Dockerfile: each stage is a sandbox, in which its commands run."""

import hashlib
import io
import json
import os
import tarfile
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypedDict

from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_client.aio.building import cache
from prism_client.aio.building.cache_volumes import CacheVolumes
from prism_client.aio.building.context import Context
from prism_client.aio.building.files import StageFiles
from prism_client.aio.building.packing import HIDDEN
from prism_client.aio.building.plan import Stage, make_plan, matches_platform, needs_platform
from prism_client.aio.building.stage import BuildError, StageBuilder, to_build_error
from prism_client.aio.cleanup import CleanupStack
from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.batches import fork_sandbox, start_all
from prism_client.aio.operations.images import (
    commit_disk,
    get_image,
    import_image,
    list_images,
)
from prism_client.aio.operations.lifecycle import create_sandbox
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import SandboxOptions, make_request, start_timeout_s
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.aio.watching import READY, wait_until
from prism_client.errors import ClientError
from prism_client.spec_texts import parse_network
from prism_contract.downloads import parse_downloads
from prism_contract.errors import InvalidArgumentError, NotFoundError, PrismError
from prism_contract.escaping import escape_controls
from prism_contract.image_names import parse_image
from prism_contract.names import HOST_IMAGE
from prism_contract.reasons import has_trait
from prism_contract.text_files import TextFileError, read_stream
from prism_contract.threads import run_in_thread
from prism_formats.archive import links
from prism_formats.dockerfile.parser import SIZE_MAX, DockerfileError, Instruction, parse
from prism_formats.dockerfile.words import expand

_SCRATCH: Final = "scratch"
#: An image with an empty layer. `scratch` itself is not an image, but a sandbox needs one.
_EMPTY_IMAGE: Final = "localhost/prism/scratch:1"
_ARCHITECTURES: Final = ("amd64", "arm64")
#: RUN commands get these ARGs even if the Dockerfile does not declare them. They affect neither the
#: image nor the cache keys.
_PROXIES: Final = ("ALL_PROXY", "FTP_PROXY", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
#: The sandbox of a stage waits while other stages are built.
_IDLE_TIMEOUT_S: Final = 6 * 3600.0
#: The description of an instruction is truncated after this many characters.
_STEP_TEXT_LENGTH_MAX: Final = 200
#: Attempts to start a stage, if its base image is replaced during the start.
_FROM_ATTEMPTS: Final = 3
#: The build output shows the duration of an instruction only if it took at least this long.
_SHOW_DURATION_AFTER_S: Final = 1.0
#: Default timeout of a RUN command. A command that runs longer probably hangs.
_RUN_TIMEOUT_S: Final = 2 * 3600.0
_ENDS_WITH_NODE: Final = (sandbox_pb2.ON_NODE_LOSS_UNSPECIFIED, sandbox_pb2.ON_NODE_LOSS_LOST)
#: The results of instructions that took longer than this are cached for later builds.
SLOW_S = 5.0


class BuildOptions(TypedDict, total=False):
    """The options of a build. The options of its sandboxes are passed separately."""

    #: Path of the Dockerfile. Default: Dockerfile or dockerfile in the directory.
    dockerfile: str | os.PathLike[str]
    #: Name of the stage to build. Default: the last one.
    target: str
    #: Values for the ARGs of the Dockerfile.
    args: Mapping[str, str]
    #: Secrets for `RUN --mount=type=secret`, by id.
    secrets: Mapping[str, bytes]
    #: Called with each step, and with the output of commands.
    on_output: Callable[[str], None]
    #: Whether to skip instructions that an earlier build has performed. Default: True.
    cache: bool
    #: Limit for each RUN, in seconds. Default: 2 hours.
    run_timeout: float
    #: Whether ADD may download files to this machine. Default: True.
    downloads: bool


async def build_image(
    connection: Connection,
    directory: str | os.PathLike[str],
    image: str,
    options: BuildOptions,
    sandbox_options: SandboxOptions,
) -> image_pb2.Image:
    """Build an image from a Dockerfile, and return it.

    Args:
        connection: The connection to the cluster.
        directory: The files for COPY.
        image: Reference for the image.
        options: The options of the build.
        sandbox_options: The options of the sandboxes in which commands run.

    Raises:
        InvalidArgumentError: `image` is not a reference for a new image.
        DockerfileError: The Dockerfile is invalid, or cannot be read.
        BuildError: An instruction failed.
        ClientError: A file cannot be read.
    """
    if parse_image(image, "tag").digest:
        raise InvalidArgumentError(
            f"tag: {image} has a digest, which is computed: use NAME:TAG", field="tag"
        )
    root = Path(directory)
    given = Path(options.get("dockerfile") or root / "Dockerfile")
    dockerfile = await run_in_thread(_find_dockerfile, given)
    instructions = await run_in_thread(read_dockerfile, dockerfile)
    build_args = options.get("args") or {}
    async with CleanupStack() as stack:
        build = _Build(connection, Context(root, dockerfile), options, sandbox_options, stack)
        platform = await build.find_platform() if needs_platform(instructions) else {}
        stages, by_name = make_plan(instructions, options.get("target", ""), build_args, platform)
        build.by_name = by_name
        begin_s = time.monotonic()
        for number, stage in enumerate(stages, 1):
            build.say(f"FROM {stage.start.text}  (stage {number} of {len(stages)})\n")
            last = await build.run_stage(stage)
        build.say(f"Storing {image}\n")
        stored = await build.commit(last, image)
        build.say(f"Built {image} in {time.monotonic() - begin_s:.1f} s\n")
    return stored


def _find_dockerfile(given: Path) -> Path:
    """Return `dockerfile` in place of a missing `Dockerfile`, as BuildKit does."""
    if given.name != "Dockerfile" or os.path.lexists(given):
        return given
    lower = given.with_name("dockerfile")
    # The caller may have checked where the given path leads, but has not checked this one.
    return lower if os.path.isfile(lower) and not os.path.islink(lower) else given


def read_dockerfile(dockerfile: Path) -> list[Instruction]:
    """Return the instructions in a file.

    Raises:
        DockerfileError: The file is invalid, or cannot be read.
    """
    try:
        links.resolve(dockerfile)
        with dockerfile.open("rb") as file:
            text = read_stream(file, dockerfile.name, bytes_max=SIZE_MAX, keeps_bytes=True)
    except TextFileError as error:
        raise DockerfileError(error.message) from None
    except OSError as error:
        raise DockerfileError(f"{dockerfile}: {error.strerror or error}") from None
    return parse(text, dockerfile.name)


class _Build:
    """A build in progress.

    Args:
        context: The files of the build.
        sandbox_options: The options of the sandboxes.
        stack: Deletes the sandboxes at the end.
    """

    def __init__(
        self,
        connection: Connection,
        context: Context,
        options: BuildOptions,
        sandbox_options: SandboxOptions,
        stack: AsyncExitStack,
    ) -> None:
        self.by_name: Mapping[str, Stage] = {}
        self._on_output = options.get("on_output") or (lambda _: None)
        self._connection = connection.in_one_region()
        self._context = context
        self._options = options
        self._sandbox_options = sandbox_options
        self._stack = stack
        self._built: dict[int, StageBuilder] = {}
        #: The digest of each image in the cluster, by reference.
        self._stored_digests: dict[str, str] = {}
        #: The key of the last instruction of each stage, if all its instructions have keys.
        self._keys: dict[int, str] = {}
        #: A sandbox for each image that `--from` names, by image name.
        self._images: dict[str, AsyncSandbox] = {}
        #: The digest that the cache keys assume for each of these images. The keys are invalid if a
        #: sandbox has started from another digest.
        self._digests: dict[str, str] = {}
        self._keys_are_valid = True

    def say(self, text: str) -> None:
        """Show a message of the builder. It can quote the Dockerfile, so it is escaped."""
        self._on_output(escape_controls(text, "\t\n"))

    async def find_platform(self) -> dict[str, str]:
        """Return the ARGs that describe the platform of the nodes."""
        await self._import_empty_image()
        return _platform(await self._read_config(_SCRATCH))

    async def run_stage(self, stage: Stage) -> StageBuilder:
        """Perform all instructions of a stage."""
        start = stage.start
        try:
            builder = await self._start(stage)
        except BuildError:
            raise
        except ClientError as error:
            raise to_build_error(start, error) from error
        self._check_platform(stage, builder.image)
        self._built[id(stage)] = builder
        known = {**_platform(builder.image), **stage.arguments}
        build_args = self._options.get("args") or {}
        steps = [*builder.take_triggers(), *stage.steps]
        keys = await self._find_keys(stage, builder.copy(), steps, known)
        skipped = await self._resume_from_cache(builder, keys)
        await builder.files.hide_workspace()
        last_cached_s = time.monotonic()
        for number, step in enumerate(steps, 1):
            title = f"[{number}/{len(steps)}]"
            cached = "cached: " if number <= skipped else ""
            self.say(f"{title} {cached}{_describe(step)}  (line {step.line})\n")
            if cached:
                builder.skip(step, known, build_args)
                continue
            begin_s = time.monotonic()
            outcome = "failed after"
            try:
                await self._set_network(builder, step)
                await builder.perform(step, known, build_args)
                outcome = "took"
            finally:
                if (duration_s := time.monotonic() - begin_s) > _SHOW_DURATION_AFTER_S:
                    self.say(f"{title} {outcome} {duration_s:.1f} s\n")
            if self._keys_are_valid and number < len(keys) and step.name in ("ADD", "COPY", "RUN"):
                # The user may have edited a source since the keys were computed.
                key = ""
                with suppress(PrismError, OSError):
                    key = await self._next_key(keys[number - 1], step, builder)
                self._keys_are_valid = key == keys[number]
            if (
                self._keys_are_valid
                and number < len(keys)
                and time.monotonic() - last_cached_s > SLOW_S
                # An image would lack these files, which the next instruction needs.
                and not (step.name in ("ADD", "COPY") and HIDDEN in step.text)
            ):
                self.say(f"{title} keeping the files for later builds\n")
                try:
                    await self.commit(builder, cache.reference(keys[number]))
                except PrismError as error:
                    if not has_trait(error.reason, "full"):
                        raise
                    self.say(f"{title} the files are not kept: {error.message}\n")
                last_cached_s = time.monotonic()
        return builder

    async def _set_network(self, builder: StageBuilder, step: Instruction) -> None:
        """Switch to a sandbox with or without a network, depending on `RUN --network`."""
        has_network = any(
            map(self._sandbox_options.get, ("allow", "allow_dns", "downloads", "model"))
        )
        is_isolated = step.flag("network") == "none"
        if step.name == "RUN" and has_network and is_isolated != builder.is_isolated:
            builder.is_isolated = is_isolated
            await self._replace_sandbox(builder, {})

    async def _replace_sandbox(self, builder: StageBuilder, options: SandboxOptions) -> None:
        """Continue a stage in a copy of its sandbox that has additional options."""
        old_sandbox = builder.sandbox
        if volumes := self._sandbox_options.get("volumes"):
            options = {**options, "volumes": {**volumes, **options.get("volumes", {})}}
        if builder.is_isolated:
            options = {**options, "allow": (), "allow_dns": (), "downloads": "direct", "model": ""}
        builder.files.sandbox = await self._fork(builder, options)
        await builder.files.hide_workspace()
        await old_sandbox.delete()

    async def _find_keys(
        self,
        stage: Stage,
        builder: StageBuilder,
        steps: Sequence[Instruction],
        known: Mapping[str, str],
    ) -> list[str]:
        """Return the cache key of the start of a stage, and the cache keys of its instructions.

        The list ends before an instruction that has no key. It is empty if the parent has none.
        """
        if stage.parent is None:
            key = hashlib.sha256(json.dumps(builder.image, sort_keys=True).encode()).hexdigest()
        elif not (key := self._keys.get(id(stage.parent), "")):
            return []
        if variables := self._sandbox_options.get("env"):
            key = hashlib.sha256(json.dumps([key, sorted(variables.items())]).encode()).hexdigest()
        # A cached step downloads nothing, so a new recording would lack the step's downloads.
        if recording := parse_downloads(self._sandbox_options.get("downloads", "")).recording:
            key = hashlib.sha256(f"{key} {recording}".encode()).hexdigest()
        keys = [key]
        images, _ = await list_images(self._connection)
        self._stored_digests = {name: image.digest for image in images for name in image.references}
        with suppress(PrismError, OSError, ValueError):
            for step in steps:
                keys.append(await self._next_key(keys[-1], step, builder))
                builder.skip(step, known, self._options.get("args") or {})
            self._keys[id(stage)] = keys[-1]
        return keys

    async def _next_key(self, key: str, step: Instruction, builder: StageBuilder) -> str:
        state = (builder.settings, builder.variables(), self._context, self._key_of)
        return await run_in_thread(cache.next_key, key, step, *state)

    def _find_stage(self, name: str) -> Stage | None:
        """Return the stage that `--from` names; None if the name is that of an image."""
        stage = self.by_name.get(name.lower())
        # The plan is made before the ONBUILD instructions of base images are known.
        if stage is not None and id(stage) not in self._built:
            raise ClientError(f"ONBUILD cannot use the stage {name}, which has not been built")
        return stage

    def _key_of(self, name: str) -> str:
        """Return the key of a stage, or the name and the digest of an image."""
        stage = self._find_stage(name)
        if stage is not None:
            if id(stage) not in self._keys:
                raise ClientError(f"the stage {name} may have changed")
            return self._keys[id(stage)]
        image = str(parse_image(name))
        return f"{image} {self._digests.setdefault(name, self._stored_digests.get(image, ''))}"

    async def _resume_from_cache(self, builder: StageBuilder, keys: Sequence[str]) -> int:
        """Continue from the cached image of an earlier build; return how many steps it covers."""
        if not self._options.get("cache", True):
            return 0
        for number in range(len(keys) - 1, 0, -1):
            if cache.reference(keys[number]) in self._stored_digests:
                old_sandbox = builder.sandbox
                try:
                    builder.files.sandbox = await self._create(cache.reference(keys[number]))
                except PrismError:
                    # The quota or the node may be full, or the node may be removing the image.
                    continue
                builder.files.lacks_workspace = False
                builder.is_isolated = False
                await old_sandbox.delete()
                return number
        return 0

    async def commit(self, builder: StageBuilder, image: str) -> image_pb2.Image:
        """Make an image of the sandbox of a stage."""
        request = image_pb2.CommitSandboxRequest(
            sandbox=builder.sandbox.id,
            image=image,
            settings_json=json.dumps(builder.settings),
            exclude=await builder.files.find_excluded(),
        )
        return await commit_disk(self._connection, request)

    async def _start(self, stage: Stage) -> StageBuilder:
        """Return the builder of a new stage."""
        if stage.parent is None:
            sandbox, image = await self._create_with_config(stage.image)
            if stage.image == _SCRATCH:
                image["config"] = {"WorkingDir": "/"}
            return self._builder(sandbox, image)
        parent = self._built[id(stage.parent)]
        if stage.parent.uses == 1:
            # Nothing else needs the parent stage in its current state, so this stage reuses its
            # sandbox.
            parent.begin_stage()
            return parent
        sandbox = await self._fork(parent)
        builder = self._builder(sandbox, {**parent.image, "config": parent.settings})
        builder.arguments = dict(parent.arguments)
        builder.files.lacks_workspace = parent.files.lacks_workspace
        builder.begin_stage()
        return builder

    async def _fork(
        self, source: StageBuilder, options: SandboxOptions | None = None
    ) -> AsyncSandbox:
        """Return a new sandbox with a copy of the files of a stage's sandbox."""
        connection = self._connection
        all_options = self._with_defaults(options)
        request = make_request(HOST_IMAGE, all_options)
        may_wait = request.wait_for_quota
        request.wait_for_quota = False
        try:
            batch = fork_sandbox(connection, source.sandbox.id, request, 1, only_disk=True)
            (fork,) = await start_all(connection, batch, start_timeout_s(all_options))
        except PrismError as error:
            # A rootless node cannot fork while files keep changing, and a fork cannot wait for
            # quota. In both cases, commit an image and start from it.
            must_wait = may_wait and error.reason == "QUOTA_EXCEEDED"
            if error.reason not in ("NOT_SERVED", "SANDBOX_RUNNING") and not must_wait:
                raise
            image = cache.reference(uuid.uuid4().hex)
            await self.commit(source, image)
            return await self._create(image, options)
        return await self._stack.enter_async_context(AsyncSandbox(connection, fork))

    def _with_defaults(self, overrides: SandboxOptions | None) -> SandboxOptions:
        # If this program is killed, nobody else deletes the sandbox.
        defaults: SandboxOptions = {
            "idle_timeout": _IDLE_TIMEOUT_S,
            "history": 0,
            "on_node_loss": "lost",
        }
        return {**defaults, **self._sandbox_options, **(overrides or {})}

    def _builder(self, sandbox: AsyncSandbox, config: dict[str, Any]) -> StageBuilder:
        files = StageFiles(self._connection, sandbox, self._context, self._find_source)
        options = self._sandbox_options
        network = parse_network(options.get("allow", ()), options.get("allow_dns", ()))
        secrets = self._options.get("secrets") or {}
        timeout_s = self._options.get("run_timeout") or _RUN_TIMEOUT_S
        builder = StageBuilder(files, config, secrets, network, timeout_s, self._on_output)
        build_args = self._options.get("args") or {}
        builder.proxies = {
            spelling: value
            for name, value in build_args.items()
            if name.upper() in _PROXIES
            for spelling in (name.lower(), name.upper())
        }
        builder.may_download = self._options.get("downloads", True)
        replace = partial(self._replace_sandbox, builder)
        builder.caches = CacheVolumes(self._connection, replace, self.say)
        return builder

    async def _create(self, image: str, overrides: SandboxOptions | None = None) -> AsyncSandbox:
        if image == HOST_IMAGE:
            raise ClientError(
                "host is the system of each node, and not an image to build on: use another one, "
                "or scratch"
            )
        if image == _SCRATCH:
            image = _EMPTY_IMAGE
            await self._import_empty_image()
        options = self._with_defaults(overrides)
        connection, record, origin = await create_sandbox(self._connection, image, options)
        sandbox = await self._stack.enter_async_context(AsyncSandbox(connection, record, origin))
        is_requeued = record.spec.on_preemption == sandbox_pb2.ON_PREEMPTION_REQUEUE
        if is_requeued or record.spec.on_node_loss not in _ENDS_WITH_NODE:
            raise ClientError(
                "a stage that starts again could lack the files of earlier instructions: leave out "
                'on_node_loss, on_preemption="requeue", and volumes on network storage'
            )
        return sandbox

    async def _create_with_config(self, image: str) -> tuple[AsyncSandbox, dict[str, Any]]:
        """Return a sandbox and the configuration of its image, even if the image is replaced.

        If the tag moved in between, the cache would store the old files under the new image's key.
        """
        for _ in range(_FROM_ATTEMPTS):
            sandbox = await self._create(image)
            # The image is not found if a newer pull has taken over its tag.
            with suppress(NotFoundError):
                return sandbox, await self._read_config(await self._digest_of(sandbox))
            await sandbox.delete()
        raise ClientError(f"{image} keeps being replaced: name it by its digest")

    async def _digest_of(self, sandbox: AsyncSandbox) -> str:
        """Return the digest of the image from which a sandbox has started."""
        found = await sandboxes.get(SandboxRef(self._connection, sandbox.id))
        timeout_s = start_timeout_s(self._sandbox_options)
        return (await wait_until(self._connection, found, READY, timeout_s=timeout_s)).image_digest

    async def _read_config(self, image: str) -> dict[str, Any]:
        response = await get_image(self._connection, _EMPTY_IMAGE if image == _SCRATCH else image)
        return dict(json.loads(response.config_json))

    async def _find_source(self, name: str) -> AsyncSandbox:
        """Return the sandbox of a stage, or one with the files of an image."""
        stage = self._find_stage(name)
        if stage is not None:
            return self._built[id(stage)].sandbox
        if name not in self._images:
            self._images[name] = await self._create(name)
            digest = await self._digest_of(self._images[name])
            self._keys_are_valid &= self._digests.setdefault(name, digest) == digest
        return self._images[name]

    async def _import_empty_image(self) -> None:
        with suppress(NotFoundError):
            found = await get_image(self._connection, _EMPTY_IMAGE)
            # The configuration is empty if all nodes with the image are unreachable.
            if found.config_json:
                return
        # A node accepts only an image for its own architecture.
        for architecture in _ARCHITECTURES:
            archive = io.BytesIO(_empty_image(architecture))
            answer = await import_image(self._connection, archive, _EMPTY_IMAGE)
            if answer.images:
                return
        why = answer.failures[0].message if answer.failures else "no node is READY"
        raise ClientError(f"no node can store images: {why}")

    def _check_platform(self, stage: Stage, image: Mapping[str, Any]) -> None:
        start = stage.start
        wanted = expand(start.flag("platform"), stage.arguments, start.escape)
        if not wanted:
            return
        actual = f"linux/{image.get('architecture')}"
        if not matches_platform(wanted, actual):
            raise start.error(f"--platform={wanted}: the node has {actual}")


def _platform(image: Mapping[str, Any]) -> dict[str, str]:
    """Return the predefined platform ARGs, which every Dockerfile can use."""
    architecture = str(image.get("architecture", ""))
    names = {
        "PLATFORM": f"linux/{architecture}",
        "OS": "linux",
        "ARCH": architecture,
        "VARIANT": "",
    }
    return {
        f"{prefix}{name}": value for prefix in ("TARGET", "BUILD") for name, value in names.items()
    }


def _describe(step: Instruction) -> str:
    flags = "".join(f"--{name}={value} " if value else f"--{name} " for name, value in step.flags)
    text = f"{step.name} {flags}{step.text}"
    return text if len(text) <= _STEP_TEXT_LENGTH_MAX else f"{text[:_STEP_TEXT_LENGTH_MAX]}…"


def _empty_image(architecture: str) -> bytes:
    """Return an archive with an image that has an empty layer."""
    layer = _tar({})
    digest = f"sha256:{hashlib.sha256(layer).hexdigest()}"
    rootfs = {"type": "layers", "diff_ids": [digest]}
    config = json.dumps({"architecture": architecture, "os": "linux", "rootfs": rootfs})
    manifest = [{"Config": "config.json", "RepoTags": None, "Layers": ["layer.tar"]}]
    return _tar(
        {
            "manifest.json": json.dumps(manifest).encode(),
            "config.json": config.encode(),
            "layer.tar": layer,
        }
    )


def _tar(files: Mapping[str, bytes]) -> bytes:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as archive:
        for name, content in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(content)
            archive.addfile(info, io.BytesIO(content))
    return stream.getvalue()
