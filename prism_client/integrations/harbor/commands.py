"""Runs a command as Harbor's Docker environment does."""

import asyncio
import codecs
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import partial

from harbor.environments.base import ExecResult, OutputCallback

from prism_client import AsyncExec, AsyncSandbox, Usage
from prism_client.aio.agents import run_resuming
from prism_client.aio.exec import OUTPUT_LIMIT_BYTES, collecting, never_repeat
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from prism_client.integrations.harbor_scripts import find_resuming_script
from prism_client.integrations.results import CUT_NOTE


class MeasuredResult(ExecResult):
    """Harbor's result of a command, with the resource usage of the sandbox."""

    usage: Usage | None = None


async def run_command(
    sandbox: AsyncSandbox,
    argv: Sequence[str],
    *,
    cwd: str,
    env: Mapping[str, str] | None,
    user: str,
    timeout_s: float | None,
    on_output: OutputCallback | None,
    may_repeat: bool,
    has_model: bool,
) -> ExecResult:
    """Run a command, and return both of its streams as `stdout`.

    After a timeout or a cancellation the command keeps running, and so do the servers that it has
    started. Without `may_repeat`, it never runs again after the loss of its node. With
    `has_model`, Codex and Claude Code go on from their last turn.

    Raises:
        RuntimeError: The command takes longer than `timeout_s`.
        DataUnavailableError: Files of the image could not be read meanwhile.
        LeaseExpiredError: It has failed after an outage of the cluster had held it up.
    """
    script = find_resuming_script(argv[-1]) if has_model else None
    began_s = None

    async def run(prompt: str | None) -> ExecResult:
        nonlocal began_s
        command = [*argv[:-1], script.text(prompt)] if script and prompt else argv
        process = await commands.start(
            reference_of(sandbox), command, cwd=cwd, env=env, user=user, resumes=bool(prompt)
        )
        if not may_repeat:
            never_repeat(process)
        began_s = began_s or time.monotonic()
        return await _finish(sandbox, process, began_s, timeout_s, on_output)

    if script is None:
        return await run(None)
    run_helper = partial(
        commands.run, reference_of(sandbox), cwd=cwd, env=env, user=user, helper=True
    )
    return await run_resuming(script.agent, run, run_helper, sandbox.history)


async def _finish(
    sandbox: AsyncSandbox,
    process: AsyncExec,
    began_s: float,
    timeout_s: float | None,
    on_output: OutputCallback | None,
) -> ExecResult:
    left_s = began_s + timeout_s - time.monotonic() if timeout_s else None
    reading = asyncio.gather(_read(process, on_output))
    try:
        await asyncio.wait((reading,), timeout=left_s)
        # If the node is unreachable, the command may have ended long ago. Only the node knows.
        if not reading.done() and any(
            each.id == process.id and each.is_running for each in await sandbox.execs()
        ):
            raise RuntimeError(f"Command timed out after {timeout_s} seconds")
        [output] = await reading
        result = await process.wait()
    finally:
        reading.cancel()
        process.disconnect()
        await asyncio.gather(reading, return_exceptions=True)
    return MeasuredResult(
        stdout=output or None, stderr=None, return_code=result.exit_code, usage=result.usage
    )


async def _read(process: AsyncExec, on_output: OutputCallback | None) -> str:
    """Return the end of the output, and forward each line when it is complete."""
    tail = bytearray()
    line = ""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    with nullcontext() if on_output else collecting(process, tail.clear):
        async for output in process:
            tail += output.data
            del tail[: -OUTPUT_LIMIT_BYTES - 1]  # the extra byte shows that there was more
            if on_output is not None:
                *ends, rest = decoder.decode(output.data).split("\n")
                for end in ends:
                    await on_output(f"{line}{end}\n", "stdout")
                    line = ""
                line += rest
                if len(line) > OUTPUT_LIMIT_BYTES:
                    await on_output(line, "stdout")
                    line = ""
    if on_output is not None and (line := line + decoder.decode(b"", final=True)):
        await on_output(line, "stdout")
    note = CUT_NOTE if len(tail) > OUTPUT_LIMIT_BYTES else ""
    return note + tail[-OUTPUT_LIMIT_BYTES:].decode(errors="replace")
