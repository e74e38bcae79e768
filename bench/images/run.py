"""The workloads for images and snapshots. Each runs in a process with namespaces of its own.

make bench ROUNDS=1 ONLY=images
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from bench.clusters import NoTarget
from bench.images import cases, content, data_sets, histories, snapshots
from bench.images.cases import Figures
from bench.images.lab import Lab, open_lab
from prism_cli.bench.figures import Bar, Round
from prism_cli.bench.runner import Part, Size, Workload
from prism_cli.bench.target import Target
from tests.rigs.network import enter_namespaces
from tests.rigs.programs import environment

_Measure = Callable[[Lab, Size], Awaitable[Figures]]
#: The programs without which no workload runs.
_NEEDED: Final = ("cc", "docker-registry", "ip", "mmdebstrap", "nsenter", "skopeo", "tc", "unshare")
#: The programs for the comparison with a container engine.
_PODMAN: Final = ("podman",)
#: The programs for the comparison with a plain download.
_DOWNLOAD: Final = ("curl", "igzip", "openssl")


@dataclass(frozen=True, slots=True)
class _Case:
    """A workload.

    Attributes:
        mbit_per_s: The speed of the links; 0: no limit.
        ratios: Further figures, each with the two that are divided for it.
    """

    summary: str
    mbit_per_s: int
    prism: _Measure
    podman: _Measure | None = None
    download: _Measure | None = None
    ratios: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    bars: tuple[Bar, ...] = ()


_start: Final = partial(
    _Case,
    prism=cases.start,
    podman=cases.start_podman,
    download=cases.start_download,
    ratios={"new_by_download": ("new_s", "download_s"), "podman_by_new": ("podman_s", "new_s")},
)
_START: Final = "first command in a new image of 1 GB, then on a second node"
_step: Final = partial(
    _Case,
    mbit_per_s=1000,
    prism=snapshots.large_files,
    ratios={
        "first_by_tar": ("first_snapshot_s", "tar_s"),
        "same_node_by_new": ("same_node_ms", "new_ms"),
        "late_by_early_snapshot": ("late_snapshot_ms", "early_snapshot_ms"),
        "late_by_early_start": ("late_start_ms", "early_start_ms"),
    },
    bars=(
        Bar("snapshot_ms", "at most", 150),
        Bar("space_mib", "at most", 1),
        Bar("same_node_by_new", "at most", 2),
        Bar("other_node_s", "at most", 1),
        Bar("first_by_tar", "at most", 1.5),
        Bar("writes_wait_ms", "at most", 300),
        Bar("late_by_early_snapshot", "at most", 1.5),
        Bar("late_by_early_start", "at most", 1.5),
    ),
)
_STEP: Final = "snapshots of 1.3 GB after steps of one byte, and first commands from them; 1 Gbit/s"
_CASES: Final = {
    "image-start": _start(
        f"{_START}; links without a limit", 0, bars=(Bar("new_by_download", "at most", 2),)
    ),
    "image-start-1g": _start(f"{_START}; 1 Gbit/s", 1000, bars=(Bar("indexed_s", "at most", 1),)),
    "image-start-100m": _Case(f"{_START}; 100 Mbit/s", 100, cases.start),
    "image-nodes": _Case(
        f"first command in a new image of 1 GB on {cases.NODES} nodes at once; 1 Gbit/s", 1000,
        cases.many_nodes, None, cases.start_download,
    ),
    "image-suite": _Case(
        "300 sandboxes of 100 images on a node with room for a fifth; 1 Gbit/s", 1000, cases.suite,
        cases.suite_podman, cases.suite_download, {"podman_by_this": ("podman_s", "took_s")},
    ),
    "image-present": _Case(
        "starts and reads on a node that has all of an image", 0, cases.present,
        cases.present_podman, ratios={"first_read_by_plain": ("first_read_s", "plain_read_s")},
        bars=(Bar("first_read_by_plain", "at most", 1.3),),
    ),
    "snapshot-step": _step(f"{_STEP}; 125 files, on ext4"),
    "snapshot-step-files": _step(f"{_STEP}; 36,000 files, on ext4", prism=snapshots.small_files),
    "history-step": _Case(
        "steps that change one of 20,000 files, with and without a history; 1 Gbit/s", 1000,
        histories.steps, ratios={"episode_by_plain": ("recorded_episode_s", "plain_episode_s")},
        bars=(Bar("added_ms", "at most", 30), Bar("episode_by_plain", "at most", 1.02)),
    ),
    "data-set": _Case(
        f"{data_sets.SANDBOXES} sandboxes on three nodes read a data set of "
        f"{data_sets.SIZE_MB / 1000:g} GB; links without a limit", 0, data_sets.large_files,
        ratios={
            "cold_by_plain": ("cold_mb_per_s", "plain_cold_mb_per_s"),
            "cached_by_plain": ("cached_mb_per_s", "plain_cached_mb_per_s"),
        },
        bars=(
            Bar("first_command_s", "at most", 1), Bar("fetched_by_size", "at most", 1.05),
            Bar("second_reader_requests_percent", "at most", 1),
            Bar("cold_by_plain", "at least", 0.8), Bar("cached_by_plain", "at least", 0.8),
        ),
    ),
    "data-set-files": _Case(
        f"a data set of {data_sets.FILES:,} small files: two versions, and reads on another node",
        0, data_sets.small_files,
    ),
}  # fmt: skip

#: Names that stand for several workloads.
GROUPS: Final = {"images": tuple(_CASES)}


def _missing(programs: tuple[str, ...]) -> str:
    return ", ".join(each for each in programs if shutil.which(each) is None)


async def _measure(case: _Case, lab: Lab, size: Size) -> Figures:
    figures = await case.prism(lab, size)
    for measure, programs in ((case.podman, _PODMAN), (case.download, _DOWNLOAD)):
        if measure is not None and (missing := _missing(programs)):
            sys.stderr.write(f"\none comparison is skipped: {missing} is not installed\n")
        elif measure is not None:
            figures |= await measure(lab, size)
    for name, (above, below) in case.ratios.items():
        if above in figures and below in figures:
            figures[name] = figures[above] / figures[below]
    return figures


def main() -> None:
    """Run the workload that the arguments name, and print its figures as JSON."""
    enter_namespaces("bench.images.run")
    name, directory, count_max = sys.argv[1:]
    case = _CASES[name]
    size = Size(count_max=int(count_max) or None)
    with open_lab(Path(directory), case.mbit_per_s) as lab:
        sys.stdout.write(json.dumps(asyncio.run(_measure(case, lab, size))))


# ── in the process of `make bench` ──


def _why_not(_: Target) -> str:
    if os.geteuid():
        return "it needs root, to create network namespaces"
    return f"install {missing}" if (missing := _missing(_NEEDED)) else ""


def _run(name: str, _: Target, size: Size) -> Round:
    # This builds the images, for which the namespaces have no network.
    if not name.startswith("data-set"):
        (content.suite if _CASES[name].prism is cases.suite else content.ordinary)()
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as directory:
        done = subprocess.run(
            [sys.executable, "-m", "bench.images.run", name, directory, str(size.count_max or 0)],
            env=environment(),
            stdout=subprocess.PIPE,
            check=False,
        )
    assert done.returncode == 0, "the workload has failed, as printed above"
    return Round(json.loads(done.stdout))


IMAGES: Final = Part(
    lambda _: contextlib.nullcontext(NoTarget()),
    [
        Workload(name, case.summary, partial(_run, name), case.bars, _why_not)
        for name, case in _CASES.items()
    ],
)

if __name__ == "__main__":
    main()
