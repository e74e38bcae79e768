"""Prepare a task, run four rollouts that outlive their node, and grade each in a clean sandbox.

Prints:
    [1.0, 1.0, 1.0, 1.0]
"""

from concurrent.futures import ThreadPoolExecutor

from prism_client import Prism, Sandbox


def ask_model(outputs: list[str]) -> str | None:
    """Return the next command, or None at the end. Your model goes here."""
    return ["cat calc.py", "sed -i 's/-/+/' calc.py", None][len(outputs)]


def check(grader: Sandbox) -> bool:
    result = grader.exec("python3 -c 'import calc; print(calc.add(40, 2))'", timeout=60)
    return result.stdout == "42\n"


def play(sandbox: Sandbox) -> float:
    outputs = []  # each call of play begins a new conversation
    while command := ask_model(outputs):
        result = sandbox.exec(command, session="main", timeout=60, output_limit=16_000)
        outputs.append(result.stdout + result.stderr)
    submission = sandbox.submission(task, ["/workspace/calc.py"])
    sandbox.delete()  # frees capacity for the grader
    return prism.grade(check, submission, ttl="10m")


with Prism() as prism, ThreadPoolExecutor(4) as pool:
    with prism.create(ttl="10m") as prepared:  # once for each task; name your image here
        prepared.files.write("calc.py", "def add(a, b): return a - b\n")
        task = prepared.snapshot(ttl="1d")

    options = {"snapshot": task, "on_node_loss": "restore", "ttl": "1h"}
    options |= {"history": "7d", "labels": {"run": "first"}, "metadata": {"task": "calc"}}
    rollouts = [pool.submit(prism.rollout, play, **options) for _ in range(4)]
    print([each.result() for each in rollouts])
