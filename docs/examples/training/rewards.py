"""The reward of a program: 1 if it prints the right answer. This file needs no trainer."""

from prism_client import Prism, Sandbox

RUN = {"run": "grpo"}


def score(prism: Prism, program: str, answer: str, task: str) -> float:
    def check(sandbox: Sandbox) -> bool:
        sandbox.files.write("main.py", program.encode(errors="replace"))
        result = sandbox.exec(["python3", "main.py"], cpu_time=1, timeout=30, check=True)
        return result.stdout.strip() == answer and not result.is_truncated

    return prism.grade(
        check, labels=RUN, history="7d", metadata={"task": task}, memory="256Mi", ttl="10m"
    )
