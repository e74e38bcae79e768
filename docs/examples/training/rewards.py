"""The reward of a program: 1 if it prints the right answer. This file needs no trainer."""

import logging

from prism_client import Prism, PrismError

RUN = {"run": "grpo"}


def attempt(prism: Prism, program: str, answer: str, task: str, **options) -> float:
    with prism.create(labels=RUN, history="7d", memory="256Mi", ttl="10m", **options) as sandbox:
        try:
            sandbox.files.write("main.py", program.encode(errors="replace"))
            result = sandbox.exec(["python3", "main.py"], cpu_time=1, timeout=30, check=True)
            reward = float(result.stdout.strip() == answer and not result.is_truncated)
        except PrismError as error:
            if error.origin != "sandbox":
                raise
            reward = 0.0  # the program has failed, or has reached a limit
    prism.histories.annotate(sandbox.id, scores={"reward": reward}, metadata={"task": task})
    return reward


def score(prism: Prism, program: str, answer: str, task: str) -> float:
    for _ in range(3):
        try:
            return attempt(prism, program, answer, task)
        except PrismError as error:
            if error.origin != "cluster":
                raise
            logging.warning("running the program again: %s", error)
    return attempt(prism, program, answer, task, reserved_cpu=1)
