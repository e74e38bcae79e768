"""Builds each case with Docker and with Prism, and prints what differs: `make compare-builds`.

Needs root. The exit status is 1 if a case differs that is not marked, if a marked one does not
differ, or if a recorded result is not that of Docker.
"""

import argparse
import asyncio
import hashlib
import json
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Final

from prism_client.aio.connection import Connection
from tests.docker_parity.cases import CASES, Case, connect, read
from tests.docker_parity.docker import Docker, daemon
from tests.docker_parity.generated import generate
from tests.docker_parity.images import FAILS
from tests.rigs.cluster import Cluster

#: Docker takes most of the time, so its results are kept until one of the inputs changes.
_KEPT: Final = Path(__file__).parents[2] / "build" / "compare-builds"
_PARALLEL: Final = 4


def _ask_docker(docker: Docker, case: Case, root: Path) -> tuple[list[str], str]:
    key = hashlib.sha256(Path(__file__).with_name("images.py").read_bytes())
    key.update(repr((case.args, case.target)).encode())
    for path in sorted(root.rglob("*")):
        key.update(repr((str(path.relative_to(root)), path.lstat().st_mode)).encode())
        if path.is_symlink() or path.is_file():
            key.update(bytes(path.readlink()) if path.is_symlink() else path.read_bytes())
    kept = _KEPT / key.hexdigest()
    if not kept.exists():
        kept.write_text(json.dumps(docker.build(case, root)))
    result, error = json.loads(kept.read_text())
    return result, error


async def _compare(docker: Docker, prism: Connection, case: Case, root: Path) -> str:
    """Return how a case has ended, and print it if that is not as it must be."""
    wanted, their_error = await asyncio.to_thread(_ask_docker, docker, case, case.write(root))
    found, our_error = await case.build(prism, root)
    if case.result and list(case.result) != wanted:
        print(f"=== {case.name}: record this result of Docker", "---", *wanted, sep="\n")
        return "WRONGLY RECORDED"
    if found == wanted and case.differs:
        print(f"=== {case.name}: it does not differ: remove the mark, and update the docs")
        return "WRONGLY MARKED"
    if found == wanted:
        return "fail in both" if wanted == FAILS else "give the same image"
    if case.differs:
        return "differ as documented"
    print(f"=== {case.name} {dict(case.args) or ''} {case.ignore or ''}\n{case.dockerfile.strip()}")
    for who, lines, others, error in (
        ("Docker", wanted, found, their_error),
        ("Prism ", found, wanted, our_error),
    ):
        for line in [each for each in lines if each not in others][:12]:
            print(f"  {who}: {line} {error}", flush=True)
    return "DIFFER"


async def _run(cases: list[Case], scratch: Path, docker: Docker) -> Counter[str]:
    results: Counter[str] = Counter()
    waiting = iter(cases)

    async def work(prism: Connection) -> None:
        for case in waiting:
            result = await _compare(docker, prism, case, scratch / case.name)
            results[result] += 1

    async with (
        Cluster(scratch / "cluster", agents=["one"], agent_flags=["--on-exit=delete"]) as cluster,
        connect(cluster.api) as prism,
        asyncio.TaskGroup() as group,
    ):
        for _ in range(_PARALLEL):
            group.create_task(work(prism))
    return results


def main() -> int:
    """Compare the cases, and print how many have ended in which way."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("only", nargs="*", help="parts of the names of cases; default: all")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=150, help="number of generated cases")
    options = parser.parse_args()
    cases = [case for path in sorted(CASES.glob("*.txt")) for case in read(path)]
    cases += generate(options.seed, options.count)
    cases = [case for case in cases if any(part in case.name for part in options.only or [""])]
    _KEPT.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="prism-parity-") as name:
        scratch = Path(name)
        with daemon(scratch / "docker") as docker:
            results = asyncio.run(_run(cases, scratch, docker))
    print(f"{len(cases)} Dockerfiles:", ", ".join(f"{n} {how}" for how, n in results.most_common()))
    return int(any(how.isupper() for how in results))


if __name__ == "__main__":
    sys.exit(main())
