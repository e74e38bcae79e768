"""Swap space in compressed memory, on a zram device."""

import contextlib
import logging
import os
import subprocess
from pathlib import Path
from typing import Final

logger = logging.getLogger(__name__)

_SWAPS: Final = Path("/proc/swaps")
_DEVICES: Final = Path("/sys/block")
_KUBELET: Final = Path("/var/lib/kubelet")
#: The label of swap space that an agent has made begins with this.
_LABEL: Final = "prism"
#: Where the header of each swap space has its label.
_LABEL_OFFSET: Final = 1052
#: Size of the swap space, as a multiple of the memory. Compressed, its content takes about half of
#: that, and the kernel's lists for it take 1 % of the memory.
_SWAP_SIZE_FACTOR: Final = 2
#: A command that sets up or removes the swap space is killed after this time.
_TIMEOUT_S: Final = 60.0


def add_swap(usable_bytes: int) -> None:
    """Use a free zram device as swap space.

    Does nothing if the machine has none, or has swap space already.

    Args:
        usable_bytes: The usable memory of the machine.
    """
    # The kubelet of Kubernetes does not start on a machine with swap space.
    if _swap_areas() or _KUBELET.exists() or "KUBERNETES_SERVICE_HOST" in os.environ:
        return
    for device in sorted(_DEVICES.glob("zram*")):
        if (device / "disksize").read_text(encoding="ascii").strip() != "0":
            continue
        try:
            # Fails if another process has just taken the device.
            (device / "disksize").write_text(
                str(_SWAP_SIZE_FACTOR * usable_bytes), encoding="ascii"
            )
        except OSError:
            continue
        try:
            _run("mkswap", "--label", _own_label(), f"/dev/{device.name}")
            _run("swapon", f"/dev/{device.name}")
        except (OSError, subprocess.SubprocessError) as error:
            with contextlib.suppress(OSError):  # the device is busy while udev examines it
                _reset(device.name)
            logger.warning(
                "the memory of idle sandboxes is not compressed", extra={"error": str(error)}
            )
        return


def remove_swap(*, of_all: bool = False) -> None:
    """Remove the swap space that an agent has made. Its pages are swapped back in.

    Args:
        of_all: Also remove the swap space of agents in other containers, whose sandboxes may use
            it.
    """
    label = _LABEL if of_all else _own_label()
    for name in (name for name, _, _ in _swap_areas() if _has_label(name, label)):
        try:
            _run("swapoff", f"/dev/{name}")
            _reset(name)
        except (OSError, subprocess.SubprocessError) as error:
            logger.warning("cannot remove swap space", extra={"device": name, "error": str(error)})


def free_bytes() -> int:
    """Return the free compressed swap space; 0 if the machine has other swap space too.

    On a disk, the memory of sandboxes would be slow, and could be read after they end.
    """
    areas = _swap_areas()
    if not all(name.startswith("zram") for name, _, _ in areas):
        return 0
    return sum(size - used for _, size, used in areas)


def memory_bytes() -> int:
    """Return the memory that compressed swap space takes. No cgroup counts it."""
    total = 0
    for name, _, _ in _swap_areas():
        with contextlib.suppress(OSError):  # no zram device
            total += int((_DEVICES / name / "mm_stat").read_text(encoding="ascii").split()[2])
    return total


def _swap_areas() -> list[tuple[str, int, int]]:
    """Return the device, the size and the used part of each swap space, in bytes."""
    try:
        lines = _SWAPS.read_text(encoding="ascii", errors="replace").splitlines()[1:]
    except FileNotFoundError:  # the kernel was built without swap
        return []
    return [
        # The path is different if a process in a container has added the swap space.
        (path.rpartition("/")[2] if kind == "partition" else path, int(size) << 10, int(used) << 10)
        for path, kind, size, used, _ in (line.split() for line in lines)
    ]


def _own_label() -> str:
    """Return the label for agents that see the same files: those of a machine, or a container."""
    return f"{_LABEL}{os.stat('/proc/self/ns/mnt').st_ino}"


def _has_label(name: str, label: str) -> bool:
    """Return whether the label of swap space begins with this text."""
    try:
        with open(f"/dev/{name}", "rb") as device:
            device.seek(_LABEL_OFFSET)
            return device.read(len(label)) == label.encode()
    except OSError:  # this agent has no permission to read it
        return False


def _reset(name: str) -> None:
    """Free the memory of a device, so that others can use it."""
    (_DEVICES / name / "reset").write_text("1", encoding="ascii")


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, timeout=_TIMEOUT_S)  # noqa: S603
