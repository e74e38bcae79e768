"""Plays episodes with one harness, in the virtual environment of that harness."""

import asyncio
import inspect
import sys
import traceback

import clients
import frameworks
from script import send

if __name__ == "__main__":
    name = sys.argv.pop()  # NeMo Gym parses the arguments too
    play = (vars(clients) | vars(frameworks))[f"with_{name}"]
    outcome = {}
    with asyncio.Runner() as runner:
        while send(**outcome):
            try:
                score = runner.run(play()) if inspect.iscoroutinefunction(play) else play()
                outcome = {"score": float(score)}
            except Exception as error:  # noqa: BLE001 - the suite judges it
                traceback.print_exc()
                outcome = {"error": f"{type(error).__name__}: {error}"}
