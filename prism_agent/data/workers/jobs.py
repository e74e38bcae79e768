"""Declares what workers do, and what they may ask of the agent.

    class Counter(Grant):                  # stays in the agent
        @request
        def add(self, amount: int) -> None: ...

    @job()
    def count(path: Path, counter: Counter) -> int: ...

    JobRunner(project).call(count, path, Counter())

The annotations are the types of the messages. What a worker sends must be plain data for msgspec,
or a protobuf message. The arguments of a job can also be paths, grants, and objects with a `Form`.
In the agent, jobs and requests are ordinary calls, and nothing is encoded.
"""

import contextlib
import functools
import inspect
import math
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Any, ClassVar, Final, Self, TypeAlias, TypeVar, cast, get_args, get_type_hints

import msgspec
from google.protobuf.message import DecodeError, Message

from prism_agent.data.workers import channel
from prism_agent.data.workers.failures import Failure

_Function = TypeVar("_Function", bound=Callable[..., Any])


class Descriptor(int):
    """A file descriptor that the caller must close. As a request's result, it moves to the job."""


# ── jobs ──


class Job:
    """A function that can run in a worker, and the types of its messages."""

    def __init__(
        self, function: Callable[..., Any], message_bytes_max: int, cpu_s: float = math.inf
    ) -> None:
        self.function = function
        self.name = name_of(function)
        self.message_bytes_max = message_bytes_max
        #: A lower limit than `WORKER_CPU_S`.
        self.cpu_s = cpu_s
        self.is_stream = inspect.isgeneratorfunction(function)

    @functools.cached_property
    def result_type(self) -> Any:
        """The type of its result, or of each part of its stream."""
        result = _annotations(self.function)[-1]
        return get_args(result)[0] if self.is_stream else result

    @functools.cached_property
    def arguments_type(self) -> Any:
        """The type of `Start.arguments`."""
        forms = {kind | None: form | None for kind, form in FORMS.items()} | FORMS
        return _tuple_of([forms.get(it, it) for it in _annotations(self.function)[:-1]])

    def decode_arguments(self, data: msgspec.Raw) -> list[Any]:
        """In a worker: undo `encode_arguments`."""
        values = msgspec.msgpack.decode(data, type=self.arguments_type, dec_hook=_build)
        return [it.build() if isinstance(it, Form) else it for it in values]


#: The jobs of all imported modules, by their names.
JOBS: Final[dict[str, Job]] = {}


def job(
    *, message_bytes_max: int = channel.MESSAGE_BYTES_MAX, cpu_s: float = math.inf
) -> Callable[[_Function], _Function]:
    """Declare a function or a generator as a job. Its caller passes all arguments by position."""

    def declare(function: _Function) -> _Function:
        JOBS[name_of(function)] = Job(function, message_bytes_max, cpu_s)
        return function

    return declare


def name_of(function: Callable[..., Any]) -> str:
    """Return the name of a job: its module, a colon, and its name there."""
    return f"{function.__module__}:{function.__qualname__}"


class Form(msgspec.Struct, array_like=True):
    """The message for an argument that is not plain data. `form_of` declares its class.

    msgspec encodes a nested dataclass by itself. So a dataclass with a form must be an argument of
    its own, or the enclosing form must convert it.
    """

    @classmethod
    def of(cls, value: Any, /) -> Self:
        """In the agent: describe an object."""
        raise NotImplementedError

    def build(self) -> Any:
        """In a worker: return the object that the job gets."""
        raise NotImplementedError


_Form = TypeVar("_Form", bound=type[Form])
#: The forms of all imported modules, by their classes.
FORMS: Final[dict[Any, Any]] = {}


def form_of(kind: type) -> Callable[[_Form], _Form]:
    """Declare the `Form` of a class and of its subclasses. A job's module must import it."""

    def declare(form: _Form) -> _Form:
        FORMS[kind] = form
        return form

    return declare


# ── requests ──


class RequestType:
    """A method of a `Grant` that a worker may call, and the types of its messages."""

    def __init__(self, method: Callable[..., Any], *, is_block: bool) -> None:
        self.method = method
        self.name = method.__qualname__
        self.is_block = is_block

    @functools.cached_property
    def arguments_type(self) -> Any:
        """The type of `Request.arguments`."""
        return _tuple_of(_annotations(self.method)[:-1])

    @functools.cached_property
    def result_type(self) -> Any:
        """The type of its result, or of the value of its block."""
        result = _annotations(self.method)[-1]
        return get_args(result)[0] if self.is_block else result


#: The requests of all imported modules, by their methods.
REQUESTS: Final[dict[Callable[..., Any], RequestType]] = {}
#: The requests that one job may make, by name and subject, with the methods that serve them.
Granted: TypeAlias = dict[tuple[str, str], tuple[RequestType, Callable[..., Any]]]


def request(method: _Function) -> _Function:
    """Declare a method of a `Grant` as a request. Its arguments have their types, but may lie."""
    REQUESTS[method] = RequestType(method, is_block=False)
    return method


def block_request(method: _Function) -> _Function:
    """Like `request`, for a context manager. The agent ends the block if the worker does not."""
    REQUESTS[method] = RequestType(method, is_block=True)
    return method


class Grant:
    """An object in the agent that serves the requests of the jobs that get it as an argument.

    A worker gets a stub, which has no attributes. It may keep the stub: a request always goes to
    the grant that the current job has of that class and subject.
    """

    #: Tells several grants of the same class apart.
    subject: str = ""
    _requests: ClassVar[tuple[RequestType, ...]] = ()

    def __init_subclass__(cls) -> None:
        methods = filter(inspect.isfunction, vars(cls).values())
        cls._requests += tuple(REQUESTS[it] for it in methods if it in REQUESTS)

    @classmethod
    def stub(cls, subject: str = "") -> Self:
        """In a worker: return an object whose methods send the requests."""
        grant: type = cls
        stub: Self = object.__new__(_stub_class(grant, cls._requests))
        stub.subject = subject
        return stub

    def add_to(self, granted: Granted) -> None:
        """Grant the requests of this object."""
        for each in self._requests:
            granted[each.name, self.subject] = each, getattr(self, each.method.__name__)


@functools.cache
def _stub_class(grant: type, requests: Sequence[RequestType]) -> Any:
    return type(grant.__name__, (grant,), {it.method.__name__: _sender(it) for it in requests})


def _sender(kind: RequestType) -> Callable[..., Any]:
    def send(stub: Grant, *arguments: object) -> Any:
        message = channel.Request(kind.name, stub.subject, encode(arguments))
        return current_agent.get().ask(message, kind.result_type)

    @contextlib.contextmanager
    def send_block(stub: Grant, *arguments: object) -> Iterator[Any]:
        value = send(stub, *arguments)
        try:
            yield value
        finally:
            current_agent.get().ask(channel.EndBlock(kind.name, stub.subject))

    return send_block if kind.is_block else send


class Agent:
    """The agent, as one job in a worker sees it. Thread-safe."""

    def __init__(self, link: channel.ToAgent) -> None:
        self.link = link
        self._lock = threading.Lock()
        #: The last error that the agent has sent.
        self.last_error: Exception | None = None

    def ask(self, message: channel.FromWorker, result_type: Any = None) -> Any:
        """Send a message, and return the agent's result or raise its error. Blocking."""
        with self._lock:
            self.link.send(message)
            answer, descriptors = self.link.receive()
            if isinstance(answer, Failure):
                self.last_error = answer.to_error()
                raise self.last_error
        if result_type is Descriptor:
            return Descriptor(descriptors[0])
        return decode(cast("channel.Result", answer).value, result_type)


#: In a worker: the agent of this thread's job.
current_agent: Final[ContextVar[Agent]] = ContextVar("agent")
#: In a worker: the runners that it keeps between jobs, by their keys.
kept_runners: Final[dict[int, object]] = {}


# ── values ──


def encode(value: object) -> msgspec.Raw:
    """Encode plain data and protobuf messages."""
    return msgspec.Raw(msgspec.msgpack.encode(value, enc_hook=_encode_proto))


def decode(data: msgspec.Raw, kind: Any) -> Any:
    """Undo `encode`. Raises a ProtocolError unless the data has the given type."""
    try:
        return _decoder(kind).decode(data)
    except (msgspec.MsgspecError, DecodeError, ValueError, RecursionError) as error:
        raise channel.ProtocolError(str(error)) from None


@functools.cache
def _decoder(kind: Any) -> "msgspec.msgpack.Decoder[Any]":
    return msgspec.msgpack.Decoder(kind, dec_hook=_decode_proto)


def _encode_proto(value: object) -> bytes:
    if not isinstance(value, Message):
        raise TypeError(f"no message for a worker can have a {type(value).__name__}")
    return value.SerializeToString()


def _decode_proto(kind: type, value: object) -> Message:
    if not (issubclass(kind, Message) and isinstance(value, bytes)):
        raise TypeError(f"a value is no {kind.__name__}")
    return kind.FromString(value)


def encode_arguments(arguments: Sequence[object]) -> tuple[msgspec.Raw, Granted]:
    """Encode the arguments of a job. Also return the requests of all grants in them."""
    granted: Granted = {}
    values = [_to_form(it) or it for it in arguments]
    return msgspec.Raw(_encode_granting(granted, values)), granted


def _encode_granting(granted: Granted, value: object) -> bytes:
    return msgspec.msgpack.encode(value, enc_hook=functools.partial(_describe, granted))


def _to_form(value: object) -> Form | None:
    return next((FORMS[it].of(value) for it in type(value).__mro__ if it in FORMS), None)


def _describe(granted: Granted, value: object) -> object:
    if isinstance(value, Grant):
        value.add_to(granted)
        return value.subject
    if isinstance(value, Path):
        return os.fsencode(value)
    if (form := _to_form(value)) is not None:
        return _encode_granting(granted, form)
    return _encode_proto(value)


def _build(kind: type, value: Any) -> object:
    """Undo `_describe`."""
    if issubclass(kind, Grant):
        return kind.stub(value)
    if kind is Path:
        return Path(os.fsdecode(value))
    if kind in FORMS:
        return msgspec.msgpack.decode(value, type=FORMS[kind], dec_hook=_build).build()
    return _decode_proto(kind, value)


def _annotations(function: Callable[..., Any]) -> list[Any]:
    """Return the types of the annotated parameters of a function, and then that of its result."""
    hints = get_type_hints(function, include_extras=True)
    return [hints[it] for it in (*inspect.signature(function).parameters, "return") if it in hints]


def _tuple_of(kinds: Sequence[Any]) -> Any:
    return tuple.__class_getitem__(tuple(kinds))
