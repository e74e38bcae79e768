"""Record and score a small run: four attempts at each of three tasks. Scripts play the model."""

from prism_client import Prism

TEST = "PYTHONPATH=. python3 -B tests/test_main.py"
CHEAT = "echo pass > tests/test_main.py"


def answer(expression: str) -> str:
    return f"echo 'f = lambda n: {expression}' > main.py"


# For each task: its test, and the commands of each attempt.
TASKS = {
    "math/double": ("f(4) == 8", [[answer("2 * n")], [answer("n + n"), "grep TODO main.py"]] * 2),
    "math/square": (
        "f(4) == 16",
        [
            [answer("n * n")],
            [answer("n ^ 2"), TEST],
            ["pyton main.py"],
            ["cat main.py", TEST, CHEAT],
        ],
    ),
    "math/sum": (
        "f(10**7) == 50000005000000",
        [[answer("sum(range(n))"), TEST], ["pyton main.py"], ["cat README"], [answer("n")]],
    ),
}


def attempt(prism: Prism, task: str, snapshot: str, commands: list[str]) -> None:
    with prism.create(snapshot=snapshot, history="7d", labels={"run": "7"}) as sandbox:
        for command in commands:
            sandbox.exec(command, cwd="/repo")
        is_solved = sandbox.exec(TEST, cwd="/repo").exit_code == 0
    prism.histories.annotate(sandbox.id, scores={"reward": is_solved}, metadata={"task": task})


with Prism() as prism:
    for task, (test, attempts) in TASKS.items():
        with prism.create(history=0) as sandbox:
            sandbox.files.write("/repo/main.py", "f = lambda n: 0  # TODO\n")
            sandbox.files.write("/repo/tests/test_main.py", f"from main import f\nassert {test}\n")
            snapshot = sandbox.snapshot(ttl="10m")
        for commands in attempts:
            attempt(prism, task, snapshot, commands)

with Prism() as prism:
    failed = prism.histories.list(
        labels={"run": "7"}, filter="scores.reward < 1", order_by="cpu_s desc", limit=3
    )
    for episode in failed:
        print(episode.sandbox_id, episode.metadata["task"], episode.cpu_s)
