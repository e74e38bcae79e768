"""Error hints for names from other SDKs: what to write in Prism instead.

The names are those of E2B, Modal, Daytona, Docker's SDK and `subprocess`. They are not aliases:
they do not exist for `hasattr`, `dir` or a type checker.
"""

import inspect
import re
from abc import ABCMeta
from collections.abc import Callable, Iterable
from functools import wraps
from typing import TYPE_CHECKING, Any, Final

#: Stands for too many or too few positional arguments.
POSITIONAL: Final = "*"
_COMMAND_HINTS: Final = {
    POSITIONAL: 'give one string, or one list such as `command=["python3", "-c", code]`',
    "cmd args argv": "use `command=`",
    "envs environment env_vars": "use `env=`",
    "workdir working_dir work_dir": "use `cwd=`",
    "timeout_s timeout_sec timeout_seconds": "use `timeout=`",
    "shell executable": "a string always runs in sh, or with `bash=True` in bash",
    "capture_output text encoding stdout stderr demux": (
        "leave it out: you get `result.stdout` and `result.stdout_bytes`"
    ),
    "on_stdout on_stderr stream": "iterate over `sandbox.start_exec(command)`",
    "tty pty": "use `sandbox.start_exec(command, terminal=(24, 80))`",
}
#: Wrong names with their hints: attributes of a class, arguments of a method, and options of new
#: sandboxes. The tests check that all code in backquotes exists.
HINTS: Final[dict[str, dict[str, str]]] = {
    "SandboxOptions": {
        "timeout timeout_ms": "its time to live is `ttl`",
        "envs environment env_vars": "use `env=`",
        "workdir working_dir cwd": "give it to each command: `sandbox.exec(command, cwd=path)`",
        "user": "give it to each command: `sandbox.exec(command, user=name)`",
        "gpu gpus device_requests": 'use `devices={"nvidia.com/gpu": 1}`',
        "template": "use `Sandbox.create(image)`",
        "metadata": "use `labels=`; the metadata of a history is set by histories.annotate",
        "tags": "use `labels=`",
        "cpus cpu_count nano_cpus": "use `cpu=2`",
        "mem_limit memory_mb": 'use `memory="2Gi"`',
        "command cmd entrypoint": "use `start_command=`, or `sandbox.start_exec(command)`",
        "ports encrypted_ports": "use `sandbox.url(port)` or `sandbox.forward(port)`",
        "allow_internet_access block_network network network_mode cidr_allowlist": (
            'it has no network except `allow_dns=["pypi.org:443"]` and `allow=`'
        ),
        "auto_resume": "use `wake_on_request=True`",
        "api_key": "use `Prism(token=key).create(image)`",
    },
    "Sandbox": {
        "kill terminate close remove destroy": "use `sandbox.delete()`",
        "list": "use `Prism().sandboxes()`",
        "from_id from_name get": "use `Sandbox.connect(name)`",
        "commands process run exec_run execute run_command": "use `sandbox.exec(command)`",
        "run_code": 'use `sandbox.exec(["python3", "-c", code])`',
        "fs filesystem open read_file write_file": "use `sandbox.files`",
        "put_archive upload": "use `sandbox.files.upload(source, path)`",
        "get_archive download": "use `sandbox.files.download(path, destination)`",
        "get_host get_preview_link tunnels": "use `sandbox.url(port)`",
        "sandbox_id object_id": "use `sandbox.id`",
        "get_info is_running status state": "use `sandbox.info()`",
        "set_timeout": "use `sandbox.update(ttl=seconds)`",
        "unpause": "use `sandbox.resume()`",
        "create_snapshot snapshot_filesystem": "use `sandbox.snapshot()`",
    },
    "Sandbox.__init__": {POSITIONAL: "use `Sandbox.create(image)` or `Sandbox.connect(name)`"},
    "Sandbox.exec": {
        **_COMMAND_HINTS,
        "stdin": "use `input=`",
        "background detach": "use `sandbox.start_exec(command)`",
    },
    "Sandbox.start_exec": {
        **_COMMAND_HINTS,
        "input": "use `stdin=True`, and `process.write(data)`",
    },
    "Result": {
        "returncode return_code exit_status": "use `result.exit_code`",
        "output result text": "use `result.stdout` and `result.stderr`",
        "wait": "the command has ended; `sandbox.start_exec(command)` returns while it runs",
        "check_returncode": "use `sandbox.exec(command, check=True)`",
    },
    "ExecError": {"returncode exit_code stdout stderr output": "use `error.result`"},
    "Exec": {
        "returncode poll": "use `process.exit_code`, after `process.wait()`",
        "terminate send_signal": "use `process.kill(signal.SIGTERM)`",
        "stdout stderr": "use `process.lines()`, or the result of `process.wait()`",
        "stdin send_stdin": "use `process.write(data)`",
        "pid": "use `process.id`",
    },
    "Files": {
        "read_text read_file": "use `files.read(path)`",
        "write_text write_bytes write_file": "use `files.write(path, data)`",
        "upload_file": "use `files.upload(source, path)`",
        "download_file": "use `files.download(path, destination)`",
        "ls listdir list_files": "use `files.list(path)`",
        "mkdir makedirs make_dir create_folder": "use `files.make_directory(path)`",
        "rm delete delete_file": "use `files.remove(path)`",
        "rename": "use `files.move(source, target)`",
        "get_info": "use `files.stat(path)`",
        "watch_dir": "use `files.watch(path)`",
    },
    "Prism": {
        "list containers": "use `prism.sandboxes()`",
        "get": "use `prism.connect(name)`",
    },
}


def hint_for(subject: str, names: Iterable[str]) -> str:
    """Return the hints for wrong names, each after a semicolon; empty if there is none.

    Args:
        subject: A key of `HINTS`, or its asyncio variant such as "AsyncSandbox".
        names: The wrong names.
    """
    wrong = set(names)
    table = HINTS.get(subject.removeprefix("Async"), {})
    text = "".join(f"; {hint}" for keys, hint in table.items() if wrong & set(keys.split()))
    return re.sub("`(?=Sandbox|Prism)", "`Async", text) if subject.startswith("Async") else text


def _raise_attribute_hint(cls: type, name: str, owner: str) -> None:
    for each in cls.__mro__:
        if hint := hint_for(each.__name__, [name]):
            raise AttributeError(f"{owner} has no attribute {name!r}{hint}")


def _with_hints(subject: str, method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method so that its argument errors have hints. The signature is unchanged."""

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except TypeError as error:
            signature = inspect.signature(method)
            try:
                signature.bind(*args, **kwargs)
            # The arguments were wrong. The error did not come from inside the method.
            except TypeError:
                unknown = kwargs.keys() - signature.parameters.keys()
                hint = hint_for(subject, unknown) or (
                    hint_for(subject, [POSITIONAL]) if "__init__" in subject or not unknown else ""
                )
                error.args = (f"{error}{hint}",)
            raise

    @wraps(method)
    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    # Mocks and frameworks ask whether a method is a coroutine function.
    return call_async if inspect.iscoroutinefunction(method) else call


class _HintedType(ABCMeta):
    """Adds hints to attributes of the class itself. With ABCMeta, subclasses can be abstract."""

    # With `__getattr__`, a type checker would accept every name.
    if not TYPE_CHECKING:

        def __getattr__(cls, name):
            _raise_attribute_hint(cls, name, f"type object {cls.__name__!r}")
            return type.__getattribute__(cls, name)  # raises the usual error


class HintsMixin(metaclass=_HintedType):
    """Base of the classes that `HINTS` names."""

    __slots__ = ()

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if not cls.__module__.startswith("prism_client"):
            return
        for subject in HINTS:
            owner, _, name = subject.partition(".")
            if name and owner == cls.__name__.removeprefix("Async"):
                setattr(cls, name, _with_hints(f"{cls.__name__}.{name}", getattr(cls, name)))

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            _raise_attribute_hint(type(self), name, f"{type(self).__name__!r} object")
            return object.__getattribute__(self, name)  # raises the usual error
