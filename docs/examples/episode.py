"""An episode with tool calls. Its trainer is killed midway, and another process finishes it.

Prints:
    The first trainer has ended with signal 9.
    /tmp: one two
"""

import json
import multiprocessing
import signal
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from prism_client import ExecTimeoutError, Prism, PrismError, Sandbox

COMMANDS = ["cd /tmp; echo one > log", "echo two >> log", "echo $PWD: $(cat log)", None]


def play(sandbox: Sandbox, turns: list[dict], save: Callable) -> None:
    save(sandbox.id, turns)
    while command := ask_model(turns):
        try:
            result = sandbox.exec(command, session="main", timeout=60, output_limit=16_000)
        except ExecTimeoutError as error:
            if error.origin == "cluster":
                raise
            result = error.result
        cut = "[the beginning is missing]\n" if result.is_truncated else ""
        output = f"{cut}{result.stdout}{result.stderr}exit status {result.exit_code}"
        turns.append({"command": command, "output": output, "step": result.step})
        save(sandbox.id, turns)


def resume(prism: Prism, sandbox_id: str, turns: list[dict], save: Callable) -> None:
    sandbox = prism.connect(sandbox_id)
    last = turns[-1] if turns else {"step": 0, "output": ""}
    if lost := sandbox.restore(last["step"]):  # undoes the commands that were not saved
        last["output"] += f"\nThese programs have ended: {lost}"
    try:
        sandbox.exec("true")  # waits for the task's server, which the model may have broken
    except PrismError as error:
        if error.origin != "sandbox":
            raise
        last["output"] += f"\n{error}"
    play(sandbox, turns, save)


def ask_model(turns: list[dict]) -> str | None:
    """Return the next command, or None at the end. Your model goes here."""
    return COMMANDS[len(turns)]


def save(path: Path, sandbox_id: str, turns: list[dict]) -> None:
    path.with_suffix(".new").write_text(json.dumps([sandbox_id, turns]))
    path.with_suffix(".new").replace(path)


def first_trainer(path: Path) -> None:
    def save_or_crash(sandbox_id: str, turns: list[dict]) -> None:
        if len(turns) == 2:  # the worst moment: the command has run, and is not saved
            signal.raise_signal(signal.SIGKILL)
        save(path, sandbox_id, turns)

    with Prism() as prism, prism.create(history="7d", ttl="2h") as sandbox:
        play(sandbox, [], save_or_crash)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "episode.json")
        trainer = multiprocessing.get_context("spawn").Process(target=first_trainer, args=[path])
        trainer.start()
        trainer.join()
        print(f"The first trainer has ended with signal {-trainer.exitcode}.")
        sandbox_id, turns = json.loads(path.read_text())
        with Prism() as prism:
            resume(prism, sandbox_id, turns, partial(save, path))
            prism.connect(sandbox_id).delete()
        print(turns[-1]["output"].splitlines()[0])
