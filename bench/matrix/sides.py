"""The interfaces of Prism, and their peers. Each has a method for each job that it can do.

| method | what it does |
|---|---|
| `life()` | creates a sandbox, runs `echo ok`, deletes the sandbox, and returns the output |
| `run(argv)`, `session(text)`, `feed(argv, data)` | return the output of a command |
| `lines(argv)` | returns the number of lines, which it reads as they come |
| `write(path, data)`, `read(path)`, `write_many(path, files)` | copy files from or to memory |
| `copy_in(source, path)`, `copy_out(path, target)` | copy a directory under a new name |
| `count(path)` | returns the number of entries in a directory |
| `fetch(port, size)` | returns what a server in the sandbox sends |
| `fork(path)` | returns the output of `md5sum` for a file in a copy of the sandbox |
| `patch(path)` | returns the patch for a new directory |
| `snapshot()` | saves the sandbox, and removes what it has saved |

`bench/headlines.py` runs this file with other commits, so it uses only the public SDK.
"""

import asyncio
import base64
import io
import json
import os
import posixpath
import shlex
import socket
import subprocess
import sys
import tarfile
import tempfile
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Any, Final, TypeVar

import httpx2

from prism_client import AsyncPrism, Prism, Sandbox
from prism_contract.limits import MIB

Argv = Sequence[str]
_Result = TypeVar("_Result")

#: Longer than any job, so that a hang ends the run.
TIMEOUT_S: Final = 300
#: Clients that work at once. Each connection pool must have room for them.
CLIENTS: Final = 16
#: The directory for the files of the jobs, in each sandbox and container.
ROOT: Final = "/tmp/matrix"
#: The command of `life`.
_ECHO: Final = ("echo", "ok")
#: The length of a read from a socket.
_READ_BYTES: Final = 1 << 20


@dataclass(frozen=True, eq=False)
class Place:
    """A sandbox, a container or this machine. `run` prepares and checks jobs, and is not timed."""

    run: Callable[[Argv], bytes]
    root: str = ROOT

    def shell(self, script: str) -> str:
        """Run a script in the directory for the jobs, and return its output."""
        root = shlex.quote(self.root)
        return self.run(["sh", "-ec", f"mkdir -p {root}; cd {root}; {script}"]).decode().strip()


class Side:
    """An interface or a peer."""

    name: str
    place: Place


def program(*argv: str | Path, data: bytes = b"", env: Mapping[str, str] | None = None) -> bytes:
    """Run a program on this machine, and return its output."""
    # With a timeout, `wait` would poll, and so round short times up.
    pipe = subprocess.PIPE
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=errors, env=env) as process,
    ):
        # `communicate` writes only 4 KiB at a time, which takes longer than some of the jobs.
        feeder = threading.Thread(target=_feed, args=(process.stdin, data))
        feeder.start()
        output = process.stdout.read()
        feeder.join()
        if status := process.wait():
            errors.seek(0)
            raise RuntimeError(f"{argv[0]}: status {status}: {errors.read()[-500:]!r}")
    return output


def _feed(pipe: IO[bytes], data: bytes) -> None:
    with suppress(BrokenPipeError), pipe:  # the status of the program says why
        pipe.write(data)


def _archive(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def _receive(address: str, size: int) -> bytes:
    """Ask the server of `jobs.SERVER` for bytes."""
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), TIMEOUT_S) as connection:
        connection.sendall(b"%d\n" % size)
        with connection.makefile("rb") as stream:
            return stream.read(size)


# ── the SDK ──


class Sdk(Side):
    name = "sdk"

    def __init__(self, prism: Prism, sandbox: Sandbox, image: str, stack: ExitStack) -> None:
        self.sandbox = sandbox
        self.place = Place(self.run)
        self.prism = prism
        self._image = image
        self._stack = stack
        self._forwards: dict[int, str] = {}

    def life(self) -> bytes:
        with self.prism.create(self._image) as sandbox:
            return sandbox.exec(_ECHO, check=True).stdout.encode()

    def run(self, argv: Argv) -> bytes:
        return self.sandbox.exec(argv, check=True).stdout.encode()

    def session(self, text: str) -> bytes:
        session = f"s{threading.get_native_id()}"  # the commands of one session take turns
        return self.sandbox.exec(text, session=session, check=True).stdout.encode()

    def feed(self, argv: Argv, data: bytes) -> bytes:
        return self.sandbox.exec(argv, input=data, check=True).stdout.encode()

    def lines(self, argv: Argv) -> int:
        return sum(1 for _ in self.sandbox.start_exec(argv).lines())

    def write(self, path: str, data: bytes) -> None:
        self.sandbox.files.write(path, data)

    def read(self, path: str) -> bytes:
        return self.sandbox.files.read_bytes(path, limit=None)

    def copy_in(self, source: Path, path: str) -> None:
        self.sandbox.files.upload(source, path)

    def copy_out(self, path: str, target: Path) -> None:
        self.sandbox.files.download(path, target)

    def count(self, path: str) -> int:
        return len(self.sandbox.files.list(path))

    def fetch(self, port: int, size: int) -> bytes:
        if port not in self._forwards:
            self._forwards[port] = self._stack.enter_context(self.sandbox.forward(port))
        return _receive(self._forwards[port], size)

    def fork(self, path: str) -> bytes:
        with self.sandbox.fork()[0] as copy:
            return copy.exec(["md5sum", path], check=True).stdout.encode()

    def patch(self, path: str) -> str:
        return self.sandbox.diff(path=path).patch()

    def snapshot(self) -> None:
        self.prism.snapshots.delete(self.sandbox.snapshot())


class AsyncSdk(Side):
    """Has its own event loop, as an asynchronous program has."""

    name = "async-sdk"

    def __init__(self, sdk: Sdk, api: str, token: str, image: str, stack: ExitStack) -> None:
        self.place = sdk.place
        self._image = image
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._prism = AsyncPrism(api, token=token)
        stack.callback(lambda: self._wait(self._prism.close()))
        self._sandbox = self._wait(self._prism.connect(sdk.sandbox.id))

    def _wait(self, work: Awaitable[_Result]) -> _Result:
        async def wait() -> _Result:
            return await work

        return asyncio.run_coroutine_threadsafe(wait(), self._loop).result(TIMEOUT_S)

    def life(self) -> bytes:
        async def live() -> bytes:
            async with await self._prism.create(self._image) as sandbox:
                return (await sandbox.exec(_ECHO, check=True)).stdout.encode()

        return self._wait(live())

    def run(self, argv: Argv) -> bytes:
        return self._wait(self._sandbox.exec(argv, check=True)).stdout.encode()

    def lines(self, argv: Argv) -> int:
        async def count() -> int:
            return len([each async for each in (await self._sandbox.start_exec(argv)).lines()])

        return self._wait(count())

    def write(self, path: str, data: bytes) -> None:
        self._wait(self._sandbox.files.write(path, data))

    def read(self, path: str) -> bytes:
        return self._wait(self._sandbox.files.read_bytes(path, limit=None))


# ── programs ──


class _Program(Side):
    """A program whose `exec` and `cp` have the form of Docker's."""

    _call: Callable[..., bytes]
    _id: str

    def run(self, argv: Argv) -> bytes:
        return self._call("exec", self._id, *argv)

    def feed(self, argv: Argv, data: bytes) -> bytes:
        return self._call("exec", "-i", self._id, *argv, data=data)

    def lines(self, argv: Argv) -> int:
        return self.run(argv).count(b"\n")

    def read(self, path: str) -> bytes:
        return self.run(["cat", path])

    def copy_in(self, source: Path, path: str) -> None:
        self._call("cp", source, f"{self._id}:{path}")

    def copy_out(self, path: str, target: Path) -> None:
        self._call("cp", f"{self._id}:{path}", target)


class Cli(_Program):
    name = "cli"

    def __init__(self, sdk: Sdk, prismctl: Callable[..., bytes], image: str) -> None:
        self.place = sdk.place
        self._call = prismctl
        self._id = sdk.sandbox.id
        self._image = image

    def life(self) -> bytes:
        return self._call("run", "--image", self._image, *_ECHO)


class DockerCli(_Program):
    name = "docker-cli"

    def __init__(self, engine: "Docker", host: str, image: str) -> None:
        self.place = engine.place
        self._call = partial(program, "docker", "--host", host)
        self._id = engine.container.id
        self._image = image

    def life(self) -> bytes:
        return self._call("run", "--rm", "--network=none", self._image, *_ECHO)


class Ssh(Side):
    """Each job opens a new connection, except for `fetch`."""

    name = "ssh"

    def __init__(self, sdk: Sdk, config: Path, env: Mapping[str, str], stack: ExitStack) -> None:
        self.place = sdk.place
        self._host = f"{sdk.sandbox.name}.prism"
        self._config = config
        self._env = env
        self._stack = stack
        self._forwards: dict[int, str] = {}

    def _call(self, name: str, *arguments: str | Path, data: bytes = b"") -> bytes:
        return program(name, "-F", self._config, *arguments, data=data, env=self._env)

    def run(self, argv: Argv) -> bytes:
        return self.feed(argv, b"")

    def feed(self, argv: Argv, data: bytes) -> bytes:
        return self._call("ssh", self._host, shlex.join(argv), data=data)

    def read(self, path: str) -> bytes:
        return self.run(["cat", path])

    def fetch(self, port: int, size: int) -> bytes:
        if port not in self._forwards:
            with socket.create_server(("127.0.0.1", 0)) as free:
                address = f"127.0.0.1:{free.getsockname()[1]}"
            rule = f"-L{address}:127.0.0.1:{port}"
            argv = ["ssh", "-F", self._config, rule, self._host, "echo; exec cat"]
            ssh = subprocess.Popen(
                argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self._env
            )
            self._stack.callback(ssh.communicate)
            ssh.stdout.readline()  # ssh listens before it starts the command
            self._forwards[port] = address
        return _receive(self._forwards[port], size)


# ── the gateway ──


class Rest(Side):
    name = "rest"

    def __init__(self, sdk: Sdk, http: httpx2.Client, image: str) -> None:
        self.place = sdk.place
        self._http = http
        self._path = f"/v1/sandboxes/{sdk.sandbox.id}"
        self._image = image

    def _call(self, method: str, path: str, **options: Any) -> httpx2.Response:
        return self._http.request(method, path, **options).raise_for_status()

    def _exec(self, path: str, **start: Any) -> bytes:
        lines = self._call("POST", f"{path}/execs", json=start).content.splitlines()
        events = [json.loads(it[5:]) for it in lines if it.startswith(b"data:")]
        assert events[-1] == {"end": True}, events[-1]
        return b"".join(base64.b64decode(it["output"]["data"]) for it in events if "output" in it)

    def life(self) -> bytes:
        request = {"spec": {"image": self._image}, "waitUntil": "WAIT_UNTIL_READY"}
        path = f"/v1/sandboxes/{self._call('POST', '/v1/sandboxes', json=request).json()['id']}"
        try:
            return self._exec(path, argv=_ECHO)
        finally:
            self._call("DELETE", path, params={"force": "true"})

    def run(self, argv: Argv) -> bytes:
        return self._exec(self._path, argv=argv)

    def session(self, text: str) -> bytes:
        return self._exec(self._path, command=text, session=f"r{threading.get_native_id()}")

    def lines(self, argv: Argv) -> int:
        return self.run(argv).count(b"\n")

    def write(self, path: str, data: bytes) -> None:
        # In parts, because httpx2 copies the rest of its buffer after each `send`.
        parts = (data[start : start + MIB] for start in range(0, len(data), MIB))
        self._call("PUT", f"{self._path}/files", params={"path": path}, content=parts)

    def read(self, path: str) -> bytes:
        return self._call("GET", f"{self._path}/files", params={"path": path}).content

    def count(self, path: str) -> int:
        query = {"path": path, "pageSize": "10000"}
        count = 0
        while True:
            page = self._call("GET", f"{self._path}/files:list", params=query).json()
            count += len(page["files"])
            if not page["nextPageToken"]:
                return count
            query["pageToken"] = page["nextPageToken"]


class Mcp(Side):
    """The tools over HTTP. They cut long results for the model, so only short jobs are here."""

    name = "mcp"

    def __init__(self, sdk: Sdk, http: httpx2.Client) -> None:
        self.place = sdk.place
        self._http = http
        self._sandbox = sdk.sandbox.name

    def session(self, text: str) -> bytes:
        session = f"m{threading.get_native_id()}"
        arguments = {"sandbox": self._sandbox, "command": text, "session": session}
        call = {"name": "run_command", "arguments": arguments}
        request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": call}
        headers = {"Accept": "application/json, text/event-stream"}
        body = self._http.post("/mcp", json=request, headers=headers).raise_for_status().text
        result = json.loads(body.rpartition("\ndata:")[2])["result"]
        assert not result.get("isError"), result
        return result["content"][0]["text"].splitlines(keepends=True)[0].encode()


class E2b(Side):
    name = "e2b"

    def __init__(self, gateway: str, token: str, stack: ExitStack) -> None:
        os.environ.update(
            E2B_API_URL=f"{gateway}/e2b",
            E2B_SANDBOX_URL=gateway,
            E2B_API_KEY=token,
            E2B_VALIDATE_API_KEY="false",
        )
        import e2b

        self._create = partial(e2b.Sandbox.create, timeout=3600)
        self._sandbox = stack.enter_context(self._create())
        self.place = Place(self.run)

    def life(self) -> bytes:
        with self._create() as sandbox:
            return sandbox.commands.run(shlex.join(_ECHO)).stdout.encode()

    def run(self, argv: Argv) -> bytes:
        return self._sandbox.commands.run(shlex.join(argv), timeout=TIMEOUT_S).stdout.encode()

    def lines(self, argv: Argv) -> int:
        return self.run(argv).count(b"\n")

    def write(self, path: str, data: bytes) -> None:
        self._sandbox.files.write(path, data, request_timeout=TIMEOUT_S)

    def read(self, path: str) -> bytes:
        return self._sandbox.files.read(path, format="bytes", request_timeout=TIMEOUT_S)

    def write_many(self, directory: str, files: Mapping[str, bytes]) -> None:
        entries = [{"path": f"{directory}/{name}", "data": data} for name, data in files.items()]
        self._sandbox.files.write_files(entries, request_timeout=TIMEOUT_S)

    def count(self, path: str) -> int:
        return len(self._sandbox.files.list(path, request_timeout=TIMEOUT_S))


# ── Docker's API, of Prism or of Docker ──


class DockerApi(Side):
    name = "docker-api"

    def __init__(self, host: str, image: str, stack: ExitStack) -> None:
        import docker

        self.client = docker.DockerClient(host, timeout=TIMEOUT_S, max_pool_size=2 * CLIENTS)
        stack.callback(self.client.close)
        self._image = image
        self.container = self._start(image)
        stack.callback(self.container.remove, force=True)
        self.place = Place(self.run)

    def _start(self, image: str) -> Any:
        options = {"detach": True, "network_mode": "none", "mem_limit": "2g"}
        return self.client.containers.run(image, ["sleep", "infinity"], **options)

    def _run_once(self, image: str, argv: Argv) -> bytes:
        container = self._start(image)
        try:
            return container.exec_run(list(argv)).output
        finally:
            container.remove(force=True)

    def life(self) -> bytes:
        return self._run_once(self._image, _ECHO)

    def run(self, argv: Argv) -> bytes:
        status, output = self.container.exec_run(list(argv))
        assert status == 0, output[-500:]
        return output

    def lines(self, argv: Argv) -> int:
        chunks = self.container.exec_run(list(argv), stream=True).output
        return sum(each.count(b"\n") for each in chunks)

    def write(self, path: str, data: bytes) -> None:
        directory, name = posixpath.split(path)
        self.container.put_archive(directory, _archive({name: data}))

    def read(self, path: str) -> bytes:
        data = b"".join(self.container.get_archive(path)[0])
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            return archive.extractfile(archive.next()).read()

    def write_many(self, directory: str, files: Mapping[str, bytes]) -> None:
        parent, name = posixpath.split(directory)
        archive = _archive({f"{name}/{each}": data for each, data in files.items()})
        self.container.put_archive(parent, archive)


class Docker(DockerApi):
    """The real daemon. It also stands in for the jobs that Prism has in other interfaces."""

    name = "docker"

    def session(self, text: str) -> bytes:
        return self.run(["bash", "-c", text])

    def fork(self, path: str) -> bytes:
        image = self.container.commit().id
        try:
            return self._run_once(image, ["md5sum", path])
        finally:
            self.client.images.remove(image)

    def snapshot(self) -> None:
        self.client.images.remove(self.container.commit().id)


# ── the bare mechanisms ──


class Bare(Side):
    """Does each job on this machine. Bytes go through `cat` and a connection over loopback."""

    name = "bare"

    def __init__(self, directory: Path) -> None:
        self.place = Place(self.run, str(directory))

    def _connect(self) -> tuple[socket.socket, socket.socket]:
        with socket.create_server(("127.0.0.1", 0)) as server:
            return socket.create_connection(server.getsockname()), server.accept()[0]

    def life(self) -> bytes:
        return program("unshare", "--mount", "--net", "--pid", "--ipc", "--uts", "--fork", *_ECHO)

    def run(self, argv: Argv) -> bytes:
        return program(*argv)

    def session(self, text: str) -> bytes:
        return program("bash", "-c", text)

    def feed(self, argv: Argv, data: bytes) -> bytes:
        ours, theirs = self._connect()
        with ours, theirs, subprocess.Popen(argv, stdin=theirs, stdout=subprocess.PIPE) as process:
            ours.sendall(data)
            ours.shutdown(socket.SHUT_WR)
            return process.stdout.read()

    def lines(self, argv: Argv) -> int:
        return program(*argv).count(b"\n")

    def write(self, path: str, data: bytes) -> None:
        self.feed(["sh", "-c", 'cat >"$0"', path], data)

    def read(self, path: str) -> bytes:
        ours, theirs = self._connect()
        with ours, subprocess.Popen(["cat", path], stdout=theirs):
            theirs.close()
            return b"".join(iter(partial(ours.recv, _READ_BYTES), b""))

    def write_many(self, directory: str, files: Mapping[str, bytes]) -> None:
        self.copy_in(Path(self.place.root, "tree"), directory)  # it has the same files

    def copy_in(self, source: Path, path: str) -> None:
        program("sh", "-ec", 'mkdir "$1"; tar -cC "$0" . | tar -xC "$1"', source, path)

    def copy_out(self, path: str, target: Path) -> None:
        self.copy_in(Path(path), str(target))

    def count(self, path: str) -> int:
        return program("ls", "-l", path).count(b"\n") - 1  # without the line "total"

    def fetch(self, port: int, size: int) -> bytes:
        return _receive(f"127.0.0.1:{port}", size)

    def fork(self, path: str) -> bytes:
        return program("sh", "-ec", 'cp "$0" "$0.$$"; md5sum "$0.$$"; rm "$0.$$"', path)

    def patch(self, path: str) -> str:
        script = (
            'cd "$0"; export GIT_DIR=$(mktemp -d) GIT_WORK_TREE=.; git init -q; git add -N .; '
            'git diff; rm -r "$GIT_DIR"'
        )
        return program("sh", "-ec", script, path).decode()

    def snapshot(self) -> None:
        program("sh", "-ec", 'echo >"$0"; sync "$0"; rm "$0"', f"{self.place.root}/saved")


class BareCli(Side):
    """A Python program that imports what `prismctl` cannot do without."""

    name = "bare-cli"

    def __init__(self, bare: Bare) -> None:
        self.place = bare.place

    def run(self, argv: Argv) -> bytes:
        code = "import grpc, typer, os, sys; os.execvp(sys.argv[1], sys.argv[1:])"
        return program(sys.executable, "-c", code, *argv)
