"""The event loop of the synchronous client outlasts Ctrl-C, and never waits for itself."""

import asyncio
import gc
import itertools
import sys
from collections.abc import AsyncIterator, Generator
from contextlib import nullcontext
from types import FrameType

import pytest

from prism_client.sync import event_loop


class _Answer:
    """Unlike a coroutine, this causes no warning if nobody awaits it."""

    def __await__(self) -> Generator[None, None, int]:
        yield
        return 42


def _is_interrupted(loop: event_loop.EventLoop, point: int) -> bool:
    """Make a call, and raise KeyboardInterrupt after this many of its calls into C."""
    returns = itertools.count()

    def interrupt(frame: FrameType, event: str, _argument: object) -> None:
        is_finalizer = "weakref" in frame.f_code.co_filename
        if event == "c_return" and not is_finalizer and next(returns) == point:
            raise KeyboardInterrupt

    try:
        sys.setprofile(interrupt)
        loop.run(_Answer())
        sys.setprofile(None)
    except KeyboardInterrupt:  # it has also removed the profile function
        return True
    return False


def test_the_loop_works_after_an_interrupt_at_each_point_of_a_call() -> None:
    loop = event_loop.current()
    point = 0
    gc.disable()  # a finalizer would swallow the interrupt
    try:
        while _is_interrupted(loop, point):
            assert loop.run(_Answer()) == 42
            point += 1
    finally:
        gc.enable()
    assert point > 3


def test_the_thread_of_the_loop_never_waits_for_the_loop() -> None:
    closed = asyncio.Event()

    async def numbers() -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            closed.set()

    garbage = [event_loop.iterate(numbers()), event_loop.enter(nullcontext())]
    next(garbage[0])
    garbage[1].__enter__()

    async def in_loop() -> None:
        garbage.clear()
        await closed.wait()
        with pytest.raises(RuntimeError, match="cannot call Prism"):
            event_loop.run(_Answer())

    event_loop.current().submit(in_loop()).result(60)


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt])
def test_the_loop_can_clean_up_after_a_callback_has_ended_the_program(
    kind: type[BaseException],
) -> None:
    async def call_back() -> None:
        raise kind

    loop = event_loop.current()
    with pytest.raises(kind):
        loop.run(call_back())
    assert loop.submit(asyncio.sleep(0, 42)).result(10) == 42
