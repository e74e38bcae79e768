"""Work that goes on after its cancellation is charged to the right party."""

import asyncio
from unittest.mock import MagicMock, Mock, patch

from prism_agent.data.workers import channel, jobs, monitor
from prism_agent.network.downloads.recording import Recording


def test_only_waits_for_the_worker_make_a_job_overdue() -> None:
    clock = Mock(return_value=0.0)
    overdue = []

    def receive(_size_bytes_max: int) -> channel.Part:
        clock.return_value += 0.6 * monitor.CANCEL_TIMEOUT_S
        overdue.append(watched.is_overdue())
        return channel.Part(jobs.encode(1))

    with (
        patch.object(monitor, "time", monotonic=clock),
        patch.object(monitor, "stop_of_thread", get=lambda _: Mock(set_s=0.0)),
        patch.object(channel, "ToWorker", return_value=Mock(receive=receive)),
    ):
        watched = monitor.Monitor(Mock(), Mock(result_type=int))
        parts = watched._serve_until_end()  # noqa: SLF001
        for _ in range(2):
            clock.return_value += monitor.CANCEL_TIMEOUT_S
            next(parts)
    assert overdue == [False, True]


async def test_a_read_of_a_recording_keeps_its_turn_until_its_thread_ends() -> None:
    images = MagicMock()
    images.loader.run.return_value = thread = asyncio.Future[int]()
    recording = Recording(images, Mock(), Mock(), list)
    async with asyncio.TaskGroup() as tasks:
        read = tasks.create_task(recording._in_thread(int))  # noqa: SLF001
        for _ in range(5):
            await asyncio.sleep(0)
            read.cancel()
        assert not read.done()
        thread.set_result(0)
