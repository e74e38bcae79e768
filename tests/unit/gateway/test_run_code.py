"""The verdicts of /run_code for results that a real node gives only by chance."""

from unittest.mock import Mock, patch

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import Result, Usage
from prism_client.aio.operations import commands, files, sandboxes
from prism_contract.limits import MIB
from prism_daemon_base.fairness import SharedSlots
from prism_gateway.sandbox_fusion import runs
from prism_gateway.sandbox_fusion.languages import Language


async def judge(*results: Result) -> runs.Response:
    """Return the verdict for a limit of a second, in gVisor without `cc`. Each result is a run."""
    record = pb.Sandbox(state=pb.SANDBOX_STATE_READY, runtime="gvisor")
    request = runs.Request("", "any", run_timeout=1, memory_mib=1024)
    run = runs.Run(Mock(), Language("main", ("./main",)), request)
    with (
        patch.object(run, "_attempt", lambda: run._run(Mock())),  # noqa: SLF001
        patch.object(commands, "run", side_effect=results) as run_command,
        patch.object(sandboxes, "get", return_value=record),
        patch.object(runs.stack, "build_library", return_value=False),
    ):
        response = await run.judge(SharedSlots(2))
    assert run_command.await_count == len(results)
    return response


def ended_after(run_s: float, wait_s: float = 0) -> Result:
    return Result(0, usage=Usage(0.5, 0, 0, 0, cpu_wait_s=wait_s, run_s=run_s))


@pytest.mark.parametrize("estimate_s", [2, 3])
async def test_a_wait_for_a_cpu_is_no_timeout_even_if_its_estimate_is_low(estimate_s: int) -> None:
    response = await judge(ended_after(3.5, estimate_s))
    assert response.status == "Success"
    assert response.run_result.execution_time == 0.5


async def test_a_late_end_counts_only_the_second_time() -> None:
    assert (await judge(ended_after(1.1), ended_after(0.9))).status == "Success"
    response = await judge(ended_after(1.1), ended_after(1.1))
    assert response.status == "Failed"
    assert response.run_result.status == "TimeLimitExceeded"


async def test_output_with_a_gap_does_not_pass_as_complete() -> None:
    response = await judge(*[Result(0, b"42", is_truncated=True)] * 3)
    assert response.status == "Failed"
    assert response.run_result.stdout == "[truncated]\n42"


async def test_the_response_for_too_much_output_is_small() -> None:
    response = await judge(*(Result(0, bytes(n * MIB), is_truncated=True) for n in (4, 32)))
    assert response.status == "Failed"
    assert response.message == "OUTPUT_TRUNCATED"
    assert len(response.run_result.stdout) < 5 * MIB


async def test_a_crash_names_the_limit_of_the_stack_if_it_cannot_be_raised() -> None:
    response = await judge(*[Result(139, signal=11)] * 2)
    assert response.status == "Failed"
    assert response.message == "STACK_LIMITED"


async def test_a_file_that_is_requested_twice_is_fetched_once() -> None:
    request = runs.Request("", "any", fetch_files=("out", "out"))
    with (
        patch.object(runs, "create_sandbox", return_value=(Mock(), Mock(), None)),
        patch.object(commands, "run", return_value=Result(0)),
        patch.object(files, "write_with_parents"),
        patch.object(files, "read", return_value=b"") as read,
        patch.object(runs, "delete_quietly"),
    ):
        await runs.Run(Mock(), Language("main", ("./main",)), request).judge(SharedSlots(2))
    assert read.await_count == 1


async def test_a_program_that_the_compiler_makes_need_not_be_installed() -> None:
    language = Language("main.rs", ("target/main",), ("/bin/rustc",))
    with (
        patch.object(runs, "create_sandbox", return_value=(Mock(), Mock(), None)),
        patch.object(commands, "run", return_value=Result(0)) as run_command,
        patch.object(files, "write_with_parents"),
        patch.object(runs, "delete_quietly"),
    ):
        await runs.Run(Mock(), language, runs.Request("", "any")).judge(SharedSlots(2))
    assert run_command.call_args_list[0].args[1][4:] == ["/bin/rustc"]
