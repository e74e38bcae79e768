"""Volumes for `RUN --mount=type=cache`, which keep their files for later builds.

Only a new sandbox can get a volume. So the command runs in a copy of the stage's sandbox that has
the volumes, and the stage continues in another copy without them.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, suppress
from hashlib import sha256
from typing import Final

from prism_client.aio.building.files import StageFiles
from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.volumes import list_volumes
from prism_client.aio.options import SandboxOptions
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.aio.volumes import AsyncVolumes
from prism_contract.errors import PrismError
from prism_contract.image_names import BUILD_CACHE_VOLUME, is_cache_volume
from prism_contract.limits import GIB
from prism_contract.names import NODE_LABEL
from prism_contract.numerals import is_integer, parse_integer

#: Limit per project and node. It is needed because a Dockerfile controls the number of caches.
_VOLUMES_MAX: Final = 8
#: The size of each cache volume. It bounds what a Dockerfile can store there.
_SIZE_BYTES: Final = 4 * GIB
#: A cache that is this full is emptied, if no other build uses it.
_FULL_PERCENT: Final = 90
#: If the node has no capacity for the copy, the build continues without the volumes.
_START_TIMEOUT_S: Final = 30.0
#: A script that prints a line when it has the lock, and holds the lock until its input ends.
_LOCK: Final = ("sh", "-c", "echo && exec cat")


class CacheVolumes:
    """Lets the commands of a stage use volumes.

    Args:
        replace: Continues the stage in a copy of its sandbox, with more options.
        say: Called with messages for the user.
    """

    def __init__(
        self,
        connection: Connection,
        replace: Callable[[SandboxOptions], Awaitable[None]],
        say: Callable[[str], None],
    ) -> None:
        self._connection = connection
        self._replace = replace
        self._say = say
        self._can_mount = True

    async def mount(
        self, files: StageFiles, wanted: Mapping[str, Mapping[str, str]], stack: AsyncExitStack
    ) -> dict[str, bool]:
        """Mount caches until a command has ended.

        Args:
            files: The files of the stage.
            wanted: The mount options of each cache, by absolute path.
            stack: Gets the callback that removes the volumes from the stage.

        Returns:
            For each path that got a volume, whether the volume is new. Nothing is mounted at the
            other paths, because the node cannot mount volumes or has too many.
        """
        if wanted and any(_is_exclusive(options) for options in wanted.values()):
            flock_check = await files.sandbox.exec("command -v flock", cwd="/", user="0")
            if flock_check.exit_code:
                wanted = {at: each for at, each in wanted.items() if not _is_exclusive(each)}
        if not wanted or not self._can_mount:
            return {}
        try:
            sandbox = await sandboxes.get(SandboxRef(self._connection, files.sandbox.id))
            # A volume can be at only one path. Of the caches with the same id, the last gets it.
            paths = {
                _name(sandbox.node_id, cache_id(options, path)): path
                for path, options in list(wanted.items())[:_VOLUMES_MAX]
            }
            new, unused = await self._create(sandbox.node_id, set(paths))
            stubs = [path for path in paths.values() if not await files.sandbox.files.exists(path)]
            await self._replace(
                {
                    "volumes": {name: f"{path}:nocopy" for name, path in paths.items()},
                    "node_selector": {NODE_LABEL: sandbox.node_id},
                    "start_timeout": _START_TIMEOUT_S,
                }
            )
        except PrismError as error:
            self._can_mount = False
            self._say(f"Caches of --mount=type=cache are only for this build: {error.message}\n")
            return {}

        async def unmount(_kind: object, error: BaseException | None, _trace: object) -> None:
            if error is None:
                await self._replace({})
                for path in stubs:
                    with suppress(PrismError):
                        await files.sandbox.files.remove(path, recursive=True)

        stack.push_async_exit(unmount)
        # All builds take the locks in the same order, so that they cannot deadlock.
        for name, path in sorted(paths.items()):
            if _is_exclusive(wanted[path]):
                await _lock(files.sandbox, path, stack)
            if name in unused:
                await _empty_if_full(files.sandbox, path)
        return {path: name in new for name, path in paths.items()}

    async def _create(self, node_id: str, names: set[str]) -> tuple[set[str], set[str]]:
        """Create the missing volumes. Return the names of the new and of the unused volumes.

        A volume is new until a sandbox has been placed with it, even if an earlier build made it.
        The oldest caches on the node are removed if there are too many.
        """
        volumes = AsyncVolumes(self._connection)
        existing = [
            each
            for each in await list_volumes(self._connection)
            if is_cache_volume(each.name) and each.node_id in ("", node_id)
        ]
        missing = names - {each.name for each in existing}
        unused = sorted(
            (each for each in existing if not each.sandbox_count),
            key=lambda each: each.create_time.ToNanoseconds(),
        )
        for old in [each.name for each in unused if each.name not in names][
            : max(0, len(existing) + len(missing) - _VOLUMES_MAX)
        ]:
            # Another build may be using or removing the volume.
            with suppress(PrismError):
                await volumes.delete(old)
        for name in missing:
            await volumes.create(name, size=_SIZE_BYTES)
        new = names - {each.name for each in existing if each.node_id}
        return new, {each.name for each in unused if each.name in names}


def cache_id(options: Mapping[str, str], path: str) -> str:
    """Return what identifies a cache. Its owner is a part of it, as only a new cache gets one."""
    owner = (f"{key}={options[key]}" for key in ("uid", "gid", "mode") if key in options)
    return "\n".join((options.get("id") or path, *owner))


def _name(node_id: str, cache: str) -> str:
    return BUILD_CACHE_VOLUME + sha256(f"{node_id}\n{cache}".encode()).hexdigest()[:24]


def _is_exclusive(options: Mapping[str, str]) -> bool:
    """Return whether only one command at a time may use a cache: sharing=locked or private."""
    return options.get("sharing", "shared") != "shared"


async def _lock(sandbox: AsyncSandbox, path: str, stack: AsyncExitStack) -> None:
    """Wait until no other build uses a cache. If this program is killed, the lock is released."""
    command = ("flock", path, *_LOCK)
    process = await sandbox.start_exec(command, cwd="/", user="0", stdin=True, on_disconnect="kill")
    await stack.enter_async_context(process)
    problem = ""
    async for output in process:
        if output.stream == "stdout":
            return
        problem = problem or output.data.decode(errors="replace").strip()
    raise PrismError(f"--mount: {path} cannot be locked: {problem}")


async def _empty_if_full(sandbox: AsyncSandbox, path: str) -> None:
    """Empty a cache that is almost full. Otherwise it would stay full, and commands would fail."""
    usage = await sandbox.exec(["df", "-P", path], cwd="/", user="0")
    percent = next(
        (
            word[:-1]
            for word in usage.stdout.split()
            if is_integer(word[:-1]) and word.endswith("%")
        ),
        "0",
    )
    if parse_integer(percent) >= _FULL_PERCENT:
        # There can be too many files to list. The directory stays, because it is a mount point.
        await sandbox.exec(["rm", "-rf", path], cwd="/", user="0")
