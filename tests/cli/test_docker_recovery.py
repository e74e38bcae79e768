"""What a container does when a recovery starts its command again."""

import asyncio
from signal import SIGHUP, SIGTERM
from unittest.mock import AsyncMock, Mock

import pytest

from prism_cli.docker.container import Container
from prism_cli.docker.health import Health
from prism_cli.docker.http import DockerError
from prism_cli.docker.routes.streams import start_exec
from prism_contract.errors import NotFoundError
from prism_contract.keep_alive import only_keeps_alive

_NOT_STARTED = NotFoundError("it has not started again yet")


def _running(box: Mock, tasks: asyncio.TaskGroup) -> Container:
    settings = Mock(config={"Labels": {}, "Image": "a"}, argv=["server"], stop_signal=SIGTERM)
    container = Container(Mock(spawn=tasks.create_task), "web", settings, ("a", "a", 0))
    container.status = "running"
    container.box = box
    container.stream = Mock(exec_id="ex-1")
    return container


@pytest.mark.parametrize("refusals", [0, 2])
@pytest.mark.parametrize(("signal", "count"), [(SIGTERM, 2), (SIGHUP, 1)])
async def test_each_signal_arrives_and_only_one_that_stops_a_container_is_sent_again(
    refusals: int, signal: int, count: int
) -> None:
    call = AsyncMock(side_effect=[*refusals * [_NOT_STARTED], None, None])
    async with asyncio.TaskGroup() as tasks:
        container = _running(Mock(reference=Mock(id="sb", connection=Mock(call=call))), tasks)
        await container.kill(signal)
        container._record_move()  # noqa: SLF001
    assert [it.args[1].signal for it in call.call_args_list] == [signal] * (refusals + count)


async def test_the_signal_of_a_stop_follows_the_second_start() -> None:
    call = AsyncMock(side_effect=[_NOT_STARTED, None])
    async with asyncio.TaskGroup() as tasks:
        container = _running(Mock(reference=Mock(id="sb", connection=Mock(call=call))), tasks)
        await container.kill(SIGTERM, may_defer=True)
        assert call.call_count == 1
        container._record_move()  # noqa: SLF001
    assert call.call_count == 2


@pytest.mark.parametrize(("moves", "status"), [(True, "healthy"), (False, "unhealthy")])
async def test_a_command_that_starts_again_gets_its_start_period_again(
    monkeypatch: pytest.MonkeyPatch, moves: bool, status: str
) -> None:
    settings = {"Test": ["CMD", "a"], "Interval": 1, "Retries": 1, "StartPeriod": 10**13}
    health = Health.of({"Healthcheck": settings, "WorkingDir": "", "User": ""})
    assert health is not None
    results = [True, False]

    async def check(_box: object) -> bool:
        if not results:
            raise EOFError
        if moves and not results[0]:
            container._record_move()  # noqa: SLF001
        return results.pop(0)

    monkeypatch.setattr(health, "_check", check)
    async with asyncio.TaskGroup() as tasks:
        container = _running(Mock(), tasks)
        container.health = health
        with pytest.raises(EOFError):
            await health.watch(Mock(), Mock())
    assert health.status == status


async def test_an_invalid_request_does_not_start_an_exec() -> None:
    execution = Mock(is_started=False)
    call = Mock(json=AsyncMock(return_value={"Detach": "yes"}))
    with pytest.raises(DockerError):
        await start_exec(Mock(execs={"a": execution}), call, "a")
    assert not execution.is_started


@pytest.mark.parametrize(
    "argv",
    [
        ["sleep", "2h"],
        ["/bin/bash"],
        ["/usr/bin/tail", "-f", "/dev/null"],
        ["sh", "-c", "sleep infinity"],
        ["/bin/sh", "-c", "while true; do sleep 30; done"],
    ],
    ids=" ".join,
)
def test_a_command_only_keeps_a_container_alive_if_nothing_else_runs(argv: list[str]) -> None:
    assert only_keeps_alive(argv)
    assert not only_keeps_alive(["/entrypoint.sh", *argv])
    assert not only_keeps_alive(["sh", "-c", f"echo task > /work; {argv[-1]}"])
    assert not only_keeps_alive([*argv[:-1], f"{argv[-1]} & server"])
