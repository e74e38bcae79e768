"""Rounds in which one fault interrupts a call of each model, and the front ends for them."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from prism_agent.gate.ledger import AGE_MARGIN_MS
from tests.integration.node_loss import front_ends
from tests.integration.node_loss.model import Model
from tests.rigs.node_loss import Lab
from tests.rigs.programs import environment, run_prismctl
from tests.rigs.saved_images import BASE, archive

#: The calls and points that each front end meets.
FRONT_END_CASES = [
    (Model.append, "released"),
    (Model.append_slowly, "ran"),
    (Model.write, "ran"),
    (Model.append_loudly, "ran"),
    (Model.move, "released"),
    (Model.read, "running"),
]
#: The prelude of a gateway whose sandboxes are restorable.
RESTORES = "import os; os.environ['PRISM_ON_NODE_LOSS'] = 'restore'"


async def begin_models(fronts: Sequence[front_ends.Shell]) -> dict[str, Model]:
    models = {it.id: Model(it) for it in fronts}
    for model in models.values():
        await model.begin()
        await model.append()
    return models


async def run_round(lab: Lab, fault: str, models: dict[str, Model], plan: Iterator[tuple]) -> None:
    errors = sum(it.errors for it in models.values())
    cases = [(key, model, *next(plan)) for key, model in models.items()]
    calls = {key: (point, call(model)) for key, model, call, point in cases}
    results = await lab.interrupt(fault, calls)
    for (key, model, call, point), error in zip(cases, results, strict=True):
        try:
            if error is not None:
                raise error
            await model.look()
        except Exception as failure:
            client = type(model.front).__name__
            failure.add_note(f"{fault} at '{point}' of {call.__name__} through {client} in {key}")
            raise
    if sum(it.errors for it in models.values()) > errors:
        # If a call without an epoch begins this soon after a report, its retry gets that one again.
        await asyncio.sleep(AGE_MARGIN_MS / 1000)  # the margin of the contract


@contextlib.contextmanager
def run_engine(api: str, directory: Path) -> Iterator[str]:
    image = archive(directory, "1")
    run_prismctl(f"--api={api}", "image", "import", str(image), BASE)
    path = directory / "socket"
    flags = "docker", "serve", f"--socket={path}", "--on-node-loss=restore"
    command = sys.executable, "-m", "prism_cli", f"--api={api}", *flags
    with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE) as engine:
        try:
            assert b"DOCKER_HOST" in engine.stdout.readline()
            yield f"unix://{path}"
        finally:
            engine.terminate()
