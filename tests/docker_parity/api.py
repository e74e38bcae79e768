"""Sends the same requests to Docker and to `prismctl docker`: `make compare-api`.

Needs root. The exit status is 1 if a field differs that `differences.toml` does not list, or if
this file lists one that does not differ.
"""

import asyncio
import json
import re
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from tests.docker_parity.calls import send_all
from tests.docker_parity.client import Client
from tests.docker_parity.docker import empty_daemon
from tests.rigs.cluster import Cluster
from tests.rigs.ports import free_port_base
from tests.rigs.programs import environment

_MISSING: Final = "(missing)"


def _pairs(path: str, theirs: Any, ours: Any) -> Iterator[tuple[str, str, str]]:
    """Yield the path of each field, with both values as JSON."""
    if isinstance(theirs, dict) and isinstance(ours, dict) and theirs | ours:
        for key in theirs | ours:
            yield from _pairs(f"{path}.{key}", theirs.get(key, _MISSING), ours.get(key, _MISSING))
    elif isinstance(theirs, list) and isinstance(ours, list) and 0 < len(theirs) == len(ours):
        for number, both in enumerate(zip(theirs, ours, strict=True)):
            yield from _pairs(f"{path}.{number}", *both)
    else:
        yield path, json.dumps(theirs), json.dumps(ours)


def compare(theirs: dict[str, Any], ours: dict[str, Any]) -> int:
    """Print the differences that are not as listed, and return the exit status."""
    listed = tomllib.loads(Path(__file__).with_name("differences.toml").read_text())
    patterns = [pattern for each in listed.values() for pattern in each]
    unused = set(patterns)
    results = Counter[str]()
    for name, answer in theirs.items():
        for path, wanted, found in _pairs(name, answer, ours[name]):
            if wanted == found:
                results["are equal"] += 1
            elif matching := {each for each in patterns if re.fullmatch(rf"({each})(\..*)?", path)}:
                results["differ as listed"] += 1
                unused -= matching
            else:
                results["DIFFER"] += 1
                print(f"{path}\n  Docker: {wanted:.300}\n  Prism:  {found:.300}")
    for pattern in sorted(unused):
        print(f"{pattern}: nothing differs; remove it from the list, and update the docs")
    counts = ", ".join(f"{count} {how}" for how, count in results.most_common())
    print(f"{len(theirs)} answers with {results.total()} fields: {counts}")
    return int(bool(unused or results["DIFFER"]))


async def _ask_prism(client: Client, scratch: Path) -> None:
    def ask() -> None:
        command = [sys.executable, "-m", "prism_cli", f"--api={cluster.api}", "docker", "serve"]
        command.append(f"--socket={scratch}/socket")
        with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE) as engine:
            try:
                assert engine.stdout is not None
                engine.stdout.readline()
                send_all(client)
            finally:
                engine.terminate()

    async with Cluster(
        scratch / "cluster", agents=["one"], agent_flags=["--on-exit=delete"]
    ) as cluster:
        await asyncio.to_thread(ask)


def main() -> int:
    """Ask both, and compare."""
    with tempfile.TemporaryDirectory(prefix="prism-parity-") as name:
        scratch = Path(name)
        port = free_port_base()
        for each in ("cluster", "bound"):
            (scratch / each).mkdir()
        theirs = Client(scratch / "docker/docker.sock", scratch / "bound", port)
        ours = Client(scratch / "socket", scratch / "bound", port)
        with empty_daemon(scratch / "docker", has_network=False):
            send_all(theirs)
        asyncio.run(_ask_prism(ours, scratch))
    return compare(theirs.answers, ours.answers)


if __name__ == "__main__":
    sys.exit(main())
