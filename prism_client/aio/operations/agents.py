"""Runs Codex or Claude Code, and continues its session after the loss of a node."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from prism_client.aio.agents import TimedStep, find_resumption, run_resuming
from prism_client.aio.exec import never_repeat
from prism_client.aio.operations import commands
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.results import Result
from prism_contract.errors import InvalidArgumentError


async def run(
    sandbox: SandboxRef,
    command: Sequence[str],
    prompt: str,
    *,
    cwd: str,
    env: Mapping[str, str] | None,
    user: str,
    output_limit: int | None,
    repeats_with_network: bool,
    read_steps: Callable[[], Awaitable[Sequence[TimedStep]]],
) -> Result:
    """Run an agent to its end, as `AsyncSandbox.run_agent` describes.

    `repeats_with_network` is the sandbox's option `repeat_with_network`, and `read_steps` returns
    its history.
    """
    if isinstance(command, str) or (resumption := find_resumption(command)) is None:
        raise InvalidArgumentError(
            'command: use a list that begins with "codex", "exec" or "claude", "-p", without '
            "options for a session, a worktree, an image or a budget; run other commands "
            "with exec",
            field="command",
        )

    async def run_once(next_prompt: str | None) -> Result:
        argv = [*resumption.argv, next_prompt] if next_prompt else [*command, "--", prompt]
        async with commands.start(
            sandbox,
            argv,
            cwd=cwd,
            env=env,
            user=user,
            on_disconnect="kill",
            resumes=bool(next_prompt),
        ) as process:
            # The node does not notice a request to another address than that of `model`.
            if repeats_with_network:
                never_repeat(process)
            return await process.wait(output_limit=output_limit)

    run_helper = partial(commands.run, sandbox, cwd=cwd, env=env, user=user, helper=True)
    return await run_resuming(resumption.agent, run_once, run_helper, read_steps)
