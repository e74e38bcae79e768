"""Measures the time that a step adds to a request, as root.

    python -m tests.integration.downloads.turn_time

Each request to the model is paired with a direct one, from the same sandbox to the same server.
The sandboxes take turns, so all of them see the same load.
"""

import asyncio
import json
import os
import statistics
import tempfile
from pathlib import Path
from typing import Any

from tests.rigs.downloads import run_world
from tests.rigs.fakes.internet import PRIVATE

_ROUNDS = 6
_CASES: dict[str, dict[str, Any]] = {
    "no history": {},
    "history": {"history": "1h"},
    "restorable": {"on_node_loss": "restore"},
}
#: Before each request it changes 16 kB, and waits as if a model had thought.
_PROGRAM = f"""
import http.client, json, os, time
def measure(port):
    with open("session", "wb") as file:
        file.write(os.urandom(16_000))
    time.sleep(0.3)
    began = time.perf_counter()
    server = http.client.HTTPConnection("{PRIVATE}", port)
    server.request("POST", "/v1/messages", b"x" * 1000)
    assert server.getresponse().read() == b"{{}}"
    return 1000 * (time.perf_counter() - began)
print(json.dumps([(measure(80), measure(8080)) for _ in range(10)]))
"""


def _summary(values: list[float]) -> str:
    return f"{statistics.median(values):.1f} ms (p90 {statistics.quantiles(values, n=10)[-1]:.1f})"


async def main(directory: Path) -> None:
    async with run_world(directory) as world:
        for name in ("one", "two"):
            await world.add_node(name, "namespaces", f"--private-models={PRIVATE}")
        network: dict[str, Any] = {"model": f"http://{PRIVATE}:8080", "allow": [f"{PRIVATE}:80"]}
        sandboxes = {name: await world.prism.create(**network, **it) for name, it in _CASES.items()}
        pairs: dict[str, list[list[float]]] = {name: [] for name in _CASES}
        for _ in range(_ROUNDS):
            for name, sandbox in sandboxes.items():
                result = await sandbox.exec(["python3", "-c", _PROGRAM], check=True)
                pairs[name] += json.loads(result.stdout)
        for name, found in pairs.items():
            steps = await sandboxes[name].history() if _CASES[name] else []
            print(
                f"{name}: {len(found)} pairs, {sum(it.kind == 'turn' for it in steps)} turns;",
                f"direct {_summary([it[0] for it in found])},",
                f"model {_summary([it[1] for it in found])},",
                f"added {_summary([it[1] - it[0] for it in found])}",
            )
        print(f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as parent:
        asyncio.run(main(Path(parent)))
