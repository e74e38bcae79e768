"""A tool for an agent: it runs the commands of a model in a sandbox.

Prints:
    exit status 0
    exit status 0
    42
    killed after 3 s
    thinking
"""

from prism_client import ExecTimeoutError, Sandbox


def run_command(sandbox: Sandbox, command: str, timeout_s: float = 60) -> str:
    """Run a command of the model, and return the text that the model gets."""
    try:
        result = sandbox.exec(command, session="main", timeout=timeout_s, output_limit=16_000)
    except ExecTimeoutError as error:
        if error.origin == "cluster":  # the node was too busy, so the model is not to blame
            raise
        return f"killed after {timeout_s} s\n{error.result.stdout}{error.result.stderr}"
    return f"exit status {result.exit_code}\n{result.stdout}{result.stderr}"


# One sandbox for each conversation. The ttl removes it if this program crashes.
with Sandbox.create(memory="1Gi", ttl="1h") as sandbox:
    print(run_command(sandbox, "cd /tmp; echo 'print(6 * 7)' > answer.py"), end="")
    print(run_command(sandbox, "[[ -f answer.py ]] && python3 answer.py"), end="")
    print(run_command(sandbox, "echo thinking; sleep 600", timeout_s=3), end="")
