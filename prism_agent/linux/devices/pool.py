"""The devices of this machine that sandboxes can use, and their allocation to sandboxes."""

import asyncio
import posixpath
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from prism_agent.errors import StartError
from prism_agent.linux.devices.cdi import Edits, find_devices
from prism_contract.threads import run_in_thread

#: How often the files are read again. They change when a driver is installed or a device is lost.
_INTERVAL_S: Final = 5.0
#: Permissions of a device file whose description has none. The sandbox has the device for itself.
_MODE_DEFAULT: Final = 0o666

NO_EDITS: Final = Edits()


class DevicePool:
    """The devices that the CDI files of this machine describe.

    Args:
        directories: The directories with the files.
    """

    def __init__(self, directories: Iterable[Path] = ()) -> None:
        self._directories = tuple(directories)
        self._devices: dict[str, Edits] = {}
        self.refresh()

    def refresh(self) -> None:
        """Read the files. Blocks."""
        self._devices = find_devices(self._directories)

    def counts(self) -> dict[str, int]:
        """Return the number of devices of each kind."""
        return Counter(kind_of(name) for name in self._devices)

    async def watch(self, on_change: Callable[[Mapping[str, int]], None]) -> None:
        """Poll the CDI files, and call `on_change` when the device counts have changed."""
        while self._directories:
            await asyncio.sleep(_INTERVAL_S)
            before = self.counts()
            await run_in_thread(self.refresh)
            if (counts := self.counts()) != before:
                on_change(counts)

    def choose(
        self, wanted: Mapping[str, int], previous_devices: Collection[str], in_use: Collection[str]
    ) -> tuple[str, ...]:
        """Return the names of devices for a sandbox.

        Args:
            wanted: The number of devices of each kind.
            previous_devices: The sandbox's earlier devices. It gets them again if they are free.
            in_use: The devices of other sandboxes.

        Raises:
            StartError: Too few are free.
        """
        chosen: list[str] = []
        for kind, count in sorted(wanted.items()):
            free = [each for each in self._devices if kind_of(each) == kind and each not in in_use]
            if len(free) < count:
                raise StartError(f"the sandbox needs {count} {kind}, but {len(free)} are free")
            free.sort(key=lambda name: name not in previous_devices)
            chosen += free[:count]
        return tuple(chosen)

    def edits(self, names: Iterable[str]) -> Edits:
        """Return the combined CDI edits for the given devices."""
        return sum((self._devices.get(name, NO_EDITS) for name in names), NO_EDITS)


def kind_of(name: str) -> str:
    """Return the kind of a device, such as nvidia.com/gpu for nvidia.com/gpu=0."""
    return name.partition("=")[0]


def environment(edits: Edits) -> dict[str, str]:
    """Return the environment variables for programs that use the devices."""
    pairs = (text.partition("=") for text in edits.env)
    return {name: value for name, _, value in pairs}


def launcher_settings(edits: Edits) -> Iterator[str]:
    """Yield the launcher's settings for devices; see `supervisor/src/launcher/create.h`."""
    for path, node in {posixpath.normpath(node.path): node for node in edits.device_nodes}.items():
        mode = _MODE_DEFAULT if node.file_mode is None else node.file_mode & 0o777
        yield f"device={Path(node.source).resolve()}"
        yield f"device-at={mode:o} {node.uid} {node.gid} {path.removeprefix('/dev/')}"
    for path, mount in {mount.container_path: mount for mount in edits.mounts}.items():
        yield f"file={Path(mount.host_path).resolve()}"
        yield f"volume-at={posixpath.normpath(path)}"
