"""The connection between the agent and a worker, for one call.

Arguments and results are pickled: both processes run the same code with the same privileges.
What cannot be copied stays in the agent, and the worker gets a proxy whose calls run there. These
are closures, bound methods, partials, generators, events and `InAgent` objects.
A class can also have a method `for_worker`, which is like `__reduce__`.
"""

import io
import itertools
import os
import pickle
import socket
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from types import FunctionType, GeneratorType, MethodType
from typing import Any, Final, NamedTuple

#: What a worker sends: a call of a proxy, a part of a stream, or how its function has ended.
CALL, PART, RESULT, ERROR = range(4)
#: How often a worker asks whether its call was cancelled.
_POLL_INTERVAL_S: Final = 0.05
_HEADER_BYTES: Final = 8

#: In a worker: the channel of this thread's call, and the objects that it keeps between calls.
current: Final[ContextVar["Channel"]] = ContextVar("channel")
kept: Final[dict[int, Any]] = {}
#: In the agent: unused keys for `kept`.
keys: Final = itertools.count()


class ClosedError(Exception):
    """The other process has ended, has given up the call, or does not answer."""


class InAgent:
    """Base of the classes whose methods always run in the agent. Workers see no attributes."""


class Lent(NamedTuple):
    """Arrives in a worker as a proxy of `target`."""

    target: object


class Descriptor(int):
    """A file descriptor that the caller must close. As the result of a proxy, it moves over."""


def keep(key: int, make: Callable[..., object], *arguments: object) -> object:
    """For `for_worker`: return the worker's own instance of an object, such as a cache."""
    return kept[key] if key in kept else kept.setdefault(key, make(*arguments))


def later(call: Callable[..., None], *arguments: object) -> None:
    """Call a function that cannot fail. The call of a proxy travels with the next message."""
    if isinstance(call, _Proxy):
        current.get().deferred.append((call.key, call.method, arguments))
    else:
        call(*arguments)


class Channel:
    """One end of a stream socket. Methods block, and raise a ClosedError."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        #: The objects that have proxies, by `id`. A proxy works in each call that gets its object.
        self.lent: dict[int, Any] = {}
        self.deferred: list[tuple[int, str, tuple[object, ...]]] = []

    def send(self, kind: int, value: object) -> None:
        """Send a message."""
        _Pickler(data := io.BytesIO(), self.lent).dump((kind, value, self.deferred))
        self.deferred = []
        moved = [value] if isinstance(value, Descriptor) else []
        parts = [data.tell().to_bytes(_HEADER_BYTES), data.getvalue()]
        try:
            sent = socket.send_fds(self.socket, parts, moved) - _HEADER_BYTES
            if sent < len(parts[1]):
                self.socket.sendall(memoryview(parts[1])[sent:])
        except OSError:
            raise ClosedError from None
        finally:
            for each in moved:
                os.close(each)

    def receive(self) -> tuple[int, Any]:
        """Return the next message."""
        try:
            header, moved, _, _ = socket.recv_fds(self.socket, _HEADER_BYTES, 1)
            data = rest = memoryview(bytearray(int.from_bytes(header)))
            while rest and (size := self.socket.recv_into(rest)):
                rest = rest[size:]
        except OSError:
            raise ClosedError from None
        if rest or not data:
            raise ClosedError
        kind, value, deferred = pickle.loads(data)  # noqa: S301
        for key, method, arguments in deferred:
            getattr(self.lent[key], method)(*arguments)
        return kind, moved[0] if isinstance(value, Descriptor) else value

    def ask(self, kind: int, value: object) -> Any:
        """Send a message to the agent, and return its result or raise its error."""
        self.send(kind, value)
        kind, result = self.receive()
        if kind == ERROR:
            raise result
        return result


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, lent: dict[int, Any]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._lent = lent

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type):
            return NotImplemented
        if hasattr(value, "for_worker"):
            return value.for_worker()
        is_closure = isinstance(value, FunctionType) and "<" in value.__qualname__
        if not (is_closure or isinstance(value, _LENT_TYPES)):
            return NotImplemented
        target = value.target if isinstance(value, Lent) else value
        self._lent[id(target)] = target
        return _Event if isinstance(target, threading.Event) else _Proxy, (id(target),)


_LENT_TYPES: Final = InAgent, Lent, MethodType, partial, GeneratorType, threading.Event


class _Proxy:
    def __init__(self, key: int, method: str = "__call__") -> None:
        self.key, self.method = key, method

    def __getattr__(self, method: str) -> Any:
        return _Proxy(self.key, method)

    def __call__(self, *arguments: object) -> Any:
        return current.get().ask(CALL, (self.key, self.method, arguments))

    def __iter__(self) -> Any:
        return iter(_Proxy(self.key, "__next__"), None)


class Block(NamedTuple):
    """A context manager that a proxy has returned. The agent has entered it already."""

    value: object
    end: Callable[[], None]

    def __enter__(self) -> object:
        return self.value

    def __exit__(self, *_: object) -> None:
        self.end()


class _Event(_Proxy):
    def __init__(self, key: int) -> None:
        super().__init__(key)
        self._is_set, self._asked_s = False, time.monotonic()

    def is_set(self) -> bool:
        if not self._is_set and time.monotonic() > self._asked_s + _POLL_INTERVAL_S:
            self._is_set, self._asked_s = _Proxy(self.key, "is_set")(), time.monotonic()
        return self._is_set
