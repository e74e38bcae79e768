"""The Docker engine, with a fake cluster."""

import asyncio
import errno
import io
import json
import os
import signal
import tarfile
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch
from urllib.parse import urlencode

import h11
import pytest
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker import server
from prism_cli.docker.box import Box
from prism_cli.docker.container import Container
from prism_cli.docker.engine import Engine
from prism_cli.docker.health import Health
from prism_cli.docker.http import Call, DockerError, serve_connection
from prism_cli.docker.networks import Network
from prism_cli.docker.output import STDOUT, Output
from prism_cli.docker.provisioning import sandbox_request
from prism_cli.docker.routes import (  # noqa: F401
    archives,
    builds,
    containers,
    images,
    networks,
    streams,
)
from prism_client.aio.binds import Bind, UncopiedError
from prism_client.local_tree import LocalTree
from prism_contract.errors import NotFoundError, PrismError

_IMAGES = [
    image_pb2.Image(
        digest=f"sha256:{digits:0<64}",
        references=[f"docker.io/library/{name}:latest" for name in names],
        config_json='{"config": {"Cmd": ["sh"], "Hostname": "builder"}}',
    )
    for digits, names in (("cafe1db", ["app", "db", "cafe1"]), ("cafe2db", ["other"]))
]


async def _answer(_method: Any, request: Any, *_: Any) -> Any:
    if isinstance(request, image_pb2.DeleteImageRequest):
        return image_pb2.DeleteImageResponse()
    for image in _IMAGES:
        if request.image in (image.digest, *image.references):
            return image
    raise NotFoundError("no such image")


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    engine = Engine(Mock(call=_answer, timeout_s=30), pb.CreateSandboxRequest(), {}, Mock())
    with patch.object(engine.images, "all", return_value=_IMAGES):
        yield engine
    await _close(engine)


async def _close(engine: Engine) -> None:
    engine.containers.clear()
    with patch("prism_cli.docker.engine.list_sandboxes", side_effect=NotFoundError("none")):
        await engine.close()


async def _ask(engine: Engine, line: str, body: bytes = b"", **query: Any) -> Any:
    """Return the result of a handler, or else the body that it has sent."""
    parser = h11.Connection(h11.SERVER)
    text = urlencode({key: json.dumps(value).strip('"') for key, value in query.items()})
    head = f"{line}?{text} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n"
    parser.receive_data(head.encode() + body)
    sent = bytearray()
    writer = Mock(write=sent.extend, is_closing=lambda: False, drain=lambda: asyncio.sleep(0))
    request: Any = parser.next_event()
    result = await engine.handle(Call(parser, request, asyncio.StreamReader(), writer))
    return sent.partition(b"\r\n\r\n")[2] if result is None else result


async def _create(engine: Engine, **body: Any) -> Container:
    data = json.dumps({"Image": "other", **body}).encode()
    return engine.container(json.loads(await _ask(engine, "POST /containers/create", data))["Id"])


def _tar(*names: str, data: bytes = b"") -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as tar:
        for name in names:
            info = tarfile.TarInfo(name)
            info.size = len(data)
            info.type = tarfile.DIRTYPE if name.endswith("/") else tarfile.REGTYPE
            tar.addfile(info, io.BytesIO(data))
    return file.getvalue()


async def _stream(item: Any) -> AsyncIterator[Any]:
    yield item


async def _hang(*_: Any) -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize(("name", "count"), [("db", 1), ("cafe1", 1), ("cafe1d", 3)])
async def test_only_an_id_removes_all_tags(engine: Engine, name: str, count: int) -> None:
    done = await _ask(engine, f"DELETE /images/{name}", force=1)
    assert sum("Untagged" in each for each in done) == count


async def test_an_ambiguous_id_removes_no_image(engine: Engine) -> None:
    with pytest.raises(DockerError, match="multiple IDs"):
        await _ask(engine, "DELETE /images/cafe", force=1)


async def test_filters_select_no_other_containers(engine: Engine) -> None:
    container = await _create(engine)
    container.status = "running"
    container.runs = 1
    assert await _ask(engine, "GET /containers/json", filters={"ancestor": ["cafe2"]})
    for filters in ({"ancestor": ["db"]}, {"exited": ["0"]}):
        assert not await _ask(engine, "GET /containers/json", filters=filters)
    with pytest.raises(DockerError, match="invalid filter"):
        await _ask(engine, "GET /images/json", filters={"dangling": ["yes"]})


@pytest.mark.parametrize(
    "body",
    [
        {"Tty": True, "HostConfig": {"ConsoleSize": [-1, 80]}},
        {"Healthcheck": {"Test": ["CMD", "a"], "Timeout": -1}},
        {"HostConfig": {"Mounts": [{"Type": "bind", "Target": "/a"}]}},
    ],
)
async def test_invalid_settings_fail_the_creation(engine: Engine, body: dict[str, Any]) -> None:
    with pytest.raises(DockerError, match="invalid"):
        await _create(engine, **body)


@pytest.mark.parametrize("request_", [{"Count": -1}, {"DeviceIDs": ["all"]}])
async def test_all_gpus_are_refused(engine: Engine, request_: dict[str, Any]) -> None:
    with pytest.raises(DockerError, match="such as `--gpus 1`"):
        await _create(engine, HostConfig={"DeviceRequests": [request_]})


@pytest.mark.parametrize(("name", "or_less"), [("agent-server-1", True), ("search", False)])
async def test_only_openhands_may_get_fewer_open_files(
    engine: Engine, name: str, or_less: bool
) -> None:
    ulimit = {"Name": "nofile", "Soft": 65_536, "Hard": 65_536}
    container = await _create(engine, HostConfig={"Ulimits": [ulimit]})
    container.name = name
    assert sandbox_request(container).spec.ulimits[0].or_less == or_less


async def test_settings_mean_the_same_as_in_docker(engine: Engine) -> None:
    container = await _create(engine, HostConfig={"StorageOpt": {"size": "2GiB"}})
    assert container.settings.spec.limits.disk_bytes == 2 << 30
    assert not container.settings.config["Hostname"]
    engine.networks.add(network := Network("net", labels={"com.docker.compose.project": ""}))
    assert network.private


async def test_a_prune_continues_after_a_failure(engine: Engine) -> None:
    first = await _create(engine)
    first.box = Mock(disk_bytes=1, delete=Mock(side_effect=PrismError("unreachable")))
    second = await _create(engine)
    assert (await _ask(engine, "POST /containers/prune"))["ContainersDeleted"] == [second.id]


async def test_a_start_by_a_client_resets_the_restart_count(engine: Engine) -> None:
    container = await _create(engine)
    container.restarts = 3
    with patch.object(Box, "create", side_effect=PrismError("full")), pytest.raises(DockerError):
        await container.start()
    assert container.restarts == 0


async def test_a_restarting_container_takes_files_and_can_be_stopped(engine: Engine) -> None:
    container = await _create(engine)
    container.status = "restarting"
    container.box = box = AsyncMock()
    async with container.files(writes=True):
        box.wake.assert_awaited_once()
    with container.output.reading():
        await container.kill(9)
        assert not container.output.has_readers


async def test_a_failed_start_keeps_the_buffered_archives(engine: Engine) -> None:
    container = await _create(engine, Volumes={"/data": {}})
    container.volumes["/data"].users.add("old")
    assert container.postpone(io.BytesIO(b"secrets"), "")
    container.box = box = Mock(write_archive=AsyncMock(side_effect=[PrismError("lost"), None]))
    with pytest.raises(DockerError):
        await container.start()
    async with container.files():
        assert box.write_archive.await_count == 2


async def test_a_queued_sandbox_is_renewed_while_another_renewal_hangs(slack: float) -> None:
    connection = Mock(call=_answer)
    engine = Engine(connection, pb.CreateSandboxRequest(), {}, Mock(), lease_s=0.006)
    (await _create(engine)).box = Mock(reference=Mock(id="sb", connection=Mock(call=_hang)))
    queued = await _create(engine)
    requests = asyncio.Queue[pb.UpdateSandboxRequest]()
    connection.call = lambda _, request: requests.put(request)
    with patch.object(Box, "create", _hang):
        engine.spawn(queued.start())
        try:
            assert (await asyncio.wait_for(requests.get(), 2 * slack)).sandbox == queued.id[:12]
        finally:
            await _close(engine)


async def test_an_export_has_no_files_of_mounts(engine: Engine) -> None:
    container = await _create(engine)
    archive = _tar(".prism-mounts", "keys/", "keys/secret", "keys2", "token")
    container.box = Mock(
        real_path=AsyncMock(side_effect=str),
        targets=["/keys", "/token"],
        read_archive=lambda *_: _stream(archive),
    )
    data = await _ask(engine, f"GET /containers/{container.id}/export")
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        assert tar.getnames() == ["keys", "keys2"]


async def test_an_unknown_target_of_a_build_is_not_pulled_as_an_image(engine: Engine) -> None:
    context = _tar("Dockerfile", data=b"FROM app AS Test")
    with patch("prism_cli.docker.routes.builds.build_image", side_effect=PrismError("it builds")):
        with pytest.raises(PrismError, match="it builds"):
            await _ask(engine, "POST /build", context, labels={"a": "b"}, target="test")
        with pytest.raises(DockerError, match="target stage"):
            await _ask(engine, "POST /build", context, labels={"a": "b"}, target="node")


async def test_a_health_check_that_times_out_fails_with_any_status() -> None:
    check = {"Test": ["CMD", "a"], "Retries": 1}
    health = Health.of({"Healthcheck": check, "WorkingDir": "", "User": ""})
    assert health is not None
    stream = Mock(receive=AsyncMock(return_value=pb.ExecExit(reason="TIMEOUT")))
    box = Mock(start_exec=AsyncMock(side_effect=[stream, EOFError]))
    with patch("prism_cli.docker.health.asyncio", AsyncMock()), pytest.raises(EOFError):
        await health.watch(box, Mock())
    assert health.status == "unhealthy"


async def test_a_reader_that_has_ended_buffers_no_output() -> None:
    output = Output()
    with output.reading() as reader:
        reader.end()
        await output.add(STDOUT, b"a")
        assert not [piece async for piece in reader]


@pytest.mark.parametrize("event", ["a full disk", "a write during the push"])
async def test_a_change_in_a_bind_mount_is_not_lost(tmp_path: Path, event: str) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"old")
    remote = pb.FileInfo(type=pb.FILE_TYPE_REGULAR, mode=0o644)
    remote.size_bytes = 3 if event == "a full disk" else 6
    sandbox = pb.Sandbox(spec=pb.SandboxSpec(limits=pb.Limits(disk_bytes=100)))
    bind = Bind(Mock(call=AsyncMock(return_value=remote)), sandbox, str(file), "/file", [])
    with patch("prism_client.aio.binds.run_copy", return_value=Mock(failed=0)):
        await bind.push()
    remote.size_bytes = 6
    with patch(
        "prism_client.aio.operations.files.download", lambda *_, **__: _stream(Mock(data=b"result"))
    ):
        if event == "a full disk":
            full = OSError(errno.ENOSPC, "full")
            with patch("shutil.copyfileobj", side_effect=full), pytest.raises(PrismError):
                await bind.pull(AsyncMock())
        await bind.pull(AsyncMock())
    assert file.read_bytes() == b"result"


@pytest.mark.parametrize(
    ("attempts", "count"), [(["ab", "ba", "ca"], 1), (["a", "b", "c"], 0)], ids=["lasts", "passes"]
)
async def test_an_exec_reports_a_file_that_fails_in_each_copy_once(
    attempts: list[str], count: int
) -> None:
    errors = [UncopiedError(dict.fromkeys(paths, "failed")) for paths in [*attempts, "a"]]
    box = Box(Mock(), Mock(), Mock(mounts=[]))
    bind = Mock(pull=AsyncMock(side_effect=[*errors, None]), take_conflict=lambda: None)
    vars(box)["_binds"] = [(Mock(source="/source", target="/target"), bind)]
    assert len(await box.pull_mounts_after_exec()) == count
    assert await box.pull_mounts_after_exec() == []


async def test_two_containers_that_end_at_once_keep_both_versions_of_a_file(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"old")
    remote = pb.FileInfo(type=pb.FILE_TYPE_REGULAR, mode=0o644, size_bytes=3)
    sandbox = pb.Sandbox(spec=pb.SandboxSpec(limits=pb.Limits(disk_bytes=100)))
    connection = Mock(call=AsyncMock(return_value=remote))
    binds = [Bind(connection, sandbox, str(file), "/file", []) for _ in range(2)]
    with patch("prism_client.aio.binds.run_copy", return_value=Mock(failed=0)):
        for bind in binds:
            await bind.push()
    remote.size_bytes = 6
    versions = [b"first\n", b"other\n"]
    contents = [_stream(Mock(data=each)) for each in versions]
    put = LocalTree.put
    both_write = threading.Barrier(2)

    def put_together(*arguments: Any) -> None:
        with suppress(threading.BrokenBarrierError):
            both_write.wait(0.2)
        put(*arguments)

    with (
        patch("prism_client.aio.operations.files.download", side_effect=contents),
        patch.object(LocalTree, "put", put_together),
    ):
        await asyncio.gather(*(each.pull(AsyncMock()) for each in binds))
    assert sorted((tmp_path / name).read_bytes() for name in os.listdir(tmp_path)) == versions
    assert sum(bool(each.take_conflict()) for each in binds) == 1


@pytest.mark.parametrize("mode", ["", "default", "bridge", "inner"])
async def test_a_container_with_only_an_internal_endpoint_reaches_no_other_machine(
    engine: Engine, mode: str
) -> None:
    engine.template.spec.network.allow_dns.add()
    engine.networks.add(Network("inner", is_internal=True))
    container = await _create(
        engine,
        HostConfig={"NetworkMode": mode},
        NetworkingConfig={"EndpointsConfig": {"inner": {}}},
    )
    failure = PrismError("full")
    with patch.object(Box, "create", side_effect=failure) as create, pytest.raises(DockerError):
        await container.start()
    assert not create.call_args.args[1].spec.network.allow_dns


async def _run(container: Container, *output: bytes) -> None:
    """Let a container print these pieces and exit."""
    messages = [*(pb.ExecOutput(stream=STDOUT, data=each) for each in output), pb.ExecExit()]
    container.box = box = AsyncMock()
    box.push.return_value = []
    box.pull_mounts_at_exit.return_value = []
    box.start_exec.return_value = Mock(receive=AsyncMock(side_effect=messages))
    with patch("prism_cli.docker.container.PortForwarder", return_value=Mock(serve=AsyncMock())):
        await container.start()
        await container.wait_for(lambda: container.runs > 0)


async def test_a_container_that_has_ended_is_unhealthy(engine: Engine) -> None:
    container = await _create(engine, Healthcheck={"Test": ["CMD", "a"]})
    await _run(container)
    details = await _ask(engine, f"GET /containers/{container.id}/json")
    assert details["State"]["Health"]["Status"] == "unhealthy"


async def test_a_client_that_stops_reading_the_log_does_not_block_the_container(
    engine: Engine, slack: float
) -> None:
    container = await _create(engine)
    container.status = "running"
    has_begun = asyncio.Event()
    call = Mock(
        text=lambda _: "",
        flag=lambda name: name in ("stdout", "follow"),
        begin=lambda _: has_begun.set(),
        write=_hang,
        cancel_on_disconnect=lambda work: work,
    )
    engine.spawn(streams.logs(engine, call, container.id))
    await has_begun.wait()
    container.status = "exited"
    await asyncio.wait_for(_run(container, *[b"line\n"] * 20), 2 * slack)


async def test_the_output_that_waits_for_a_follower_of_the_log_is_limited() -> None:
    output = Output()
    with output.reading(is_log=True) as reader:
        adding = asyncio.gather(*(output.add(STDOUT, it) for it in [bytes(1 << 20)] * 17))
        await asyncio.wait([adding], timeout=0.01)
        assert not adding.done()
        pieces = aiter(reader)
        await anext(pieces)
        await anext(pieces)
        await adding


async def test_a_name_conflict_creates_no_volume(engine: Engine) -> None:
    name = (await _create(engine)).name
    body = json.dumps({"Image": "other", "HostConfig": {"Binds": ["data:/data"]}}).encode()
    with (
        patch("prism_cli.docker.routes.containers.ensure_volume") as ensure_volume,
        pytest.raises(DockerError, match="Conflict"),
    ):
        await _ask(engine, "POST /containers/create", body, name=name)
    ensure_volume.assert_not_called()


async def test_a_nested_mount_hides_no_other_file_whose_name_differs_in_case(
    tmp_path: Path,
) -> None:
    (tmp_path / "BUILD").touch()
    is_same_file = (tmp_path / "build").exists()  # as on macOS
    connection = Mock(call=AsyncMock(side_effect=[None, NotFoundError("empty")]))
    bind = Bind(connection, pb.Sandbox(), str(tmp_path), "/app", ["/app/build"])
    with patch("prism_client.aio.binds.run_copy", return_value=Mock(failed=0)) as run_copy:
        await bind.push()
    assert run_copy.call_count == (1 if is_same_file else 2)  # the directory, and the file


async def test_a_resize_without_a_terminal_does_not_end_the_command(engine: Engine) -> None:
    container = await _create(engine, OpenStdin=True)
    container.status = "running"
    container.box = Mock()
    container.stream = stream = AsyncMock()
    created = await _ask(engine, f"POST /containers/{container.id}/exec", b'{"Cmd": ["cat"]}')
    key = json.loads(created)["Id"]
    engine.execs[key].stream = stream
    for path in (f"containers/{container.id}", f"exec/{key}"):
        await _ask(engine, f"POST /{path}/resize", h=1, w=1)
    stream.resize.assert_not_called()  # the node would end the stream with an error


async def test_top_has_one_row_for_each_process_or_fails(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    container = await _create(engine)
    container.status = "running"
    container.box = AsyncMock()
    monkeypatch.setattr("prism_client.aio.operations.commands.run", run := AsyncMock())
    run.return_value = Mock(stdout="7 1 sh -c a\r b c d\n", exit_code=0)
    listed = await _ask(engine, f"GET /containers/{container.id}/top")
    assert [row[0] for row in listed["Processes"]] == ["7"]
    run.return_value = Mock(stdout="", exit_code=127)
    with pytest.raises(DockerError, match="cannot list"):
        await _ask(engine, f"GET /containers/{container.id}/top")


@pytest.fixture
async def queued(engine: Engine) -> Container:
    """A container on the network `net`, whose start waits for capacity."""
    for name in ("net", "other"):
        engine.networks.add(Network(name))
    container = await _create(engine, HostConfig={"NetworkMode": "net"})
    with patch.object(Box, "create", _hang):
        engine.spawn(container.start())
        await asyncio.sleep(0)
    return container


@pytest.mark.usefixtures("queued")
async def test_a_prune_spares_a_container_that_waits_for_capacity(engine: Engine) -> None:
    assert (await _ask(engine, "POST /networks/prune"))["NetworksDeleted"] == ["other"]
    assert not (await _ask(engine, "POST /containers/prune"))["ContainersDeleted"]


@pytest.mark.parametrize(
    "path", ["networks/net/disconnect", "networks/other/connect", "containers/{}/update"]
)
async def test_a_change_that_a_queued_sandbox_would_miss_is_refused(
    engine: Engine, queued: Container, path: str
) -> None:
    body = {"Memory": 1 << 30} if "update" in path else {"Container": queued.id}
    with pytest.raises(DockerError, match="start"):
        await _ask(engine, f"POST /{path.format(queued.id)}", json.dumps(body).encode())


async def test_all_names_of_a_file_that_a_container_has_removed_are_removed(tmp_path: Path) -> None:
    (tmp_path / "a").touch()
    (tmp_path / "b").hardlink_to(tmp_path / "a")
    root = pb.FileInfo(type=pb.FILE_TYPE_DIRECTORY, mode=0o755)
    files = [pb.FileInfo(path=f"/app/{name}", type=pb.FILE_TYPE_REGULAR) for name in "ab"]
    answers = [None, root, pb.ListFilesResponse(files=files), root, pb.ListFilesResponse()]
    bind = Bind(Mock(call=AsyncMock(side_effect=answers)), pb.Sandbox(), str(tmp_path), "/app", [])
    with patch("prism_client.aio.binds.run_copy", return_value=Mock(failed=0)):
        await bind.push()
    await bind.pull(AsyncMock())
    assert not (tmp_path / "a").exists()
    assert not (tmp_path / "b").exists()


async def test_a_mount_at_a_link_of_the_image_is_filled_where_the_link_leads(
    engine: Engine, tmp_path: Path
) -> None:
    mounts = {"Binds": [f"{tmp_path}:/var/run"], "Tmpfs": {"/var/lock": ""}}
    settings = (await _create(engine, HostConfig=mounts)).settings

    async def answer(_method: Any, request: Any, _timeout_s: object = None) -> pb.FileInfo:
        if request.path.startswith("/var/"):
            target = request.path.replace("/var", "/real")
            return pb.FileInfo(path=request.path, type=pb.FILE_TYPE_SYMLINK, link_target=target)
        return pb.FileInfo(path=request.path, type=pb.FILE_TYPE_REGULAR)

    connection = Mock(to=lambda _: Mock(call=answer))
    copier = Mock(**{"upload_parts.return_value.failed": 0})
    with (
        patch("prism_cli.docker.box.start_sandbox", return_value=(connection, pb.Sandbox())),
        patch("prism_cli.docker.box.AsyncSandbox"),
        patch("prism_client.aio.binds.run_copy", side_effect=lambda _, copy, **__: copy(copier)),
    ):
        box = await Box.create(connection, pb.CreateSandboxRequest(), settings, AsyncMock())
    assert {"/real/run", "/real/lock"} <= set(box.targets)  # an export leaves them out
    assert [it.args[2] for it in copier.upload_parts.call_args_list] == ["/real"]


async def test_an_export_leaves_out_a_mount_below_a_link_of_the_image(
    engine: Engine, tmp_path: Path
) -> None:
    mounts = {"Binds": [f"{tmp_path}:/var/run/keys", f"{tmp_path}:/loop/keys"]}
    container = await _create(engine, HostConfig=mounts)
    links = {"/var/run": "../run", "/loop": "/loop"}

    async def answer(_method: Any, request: Any, _timeout_s: object = None) -> pb.FileInfo:
        if target := links.get(request.path):
            return pb.FileInfo(path=request.path, type=pb.FILE_TYPE_SYMLINK, link_target=target)
        return pb.FileInfo(path=request.path, type=pb.FILE_TYPE_DIRECTORY)

    async def read_archive(*_: str) -> AsyncIterator[bytes]:
        yield _tar("run/keys/secret", "run/pid", data=b"1")

    with patch("prism_cli.docker.box.AsyncSandbox"):
        container.box = Box(Mock(to=lambda _: Mock(call=answer)), pb.Sandbox(), container.settings)
    with patch.object(container.box, "read_archive", read_archive):
        sent = await _ask(engine, f"GET /containers/{container.id}/export")
    with tarfile.open(fileobj=io.BytesIO(sent)) as archive:
        assert archive.getnames() == ["run/pid"]


async def test_a_truncated_context_is_not_built(engine: Engine) -> None:
    context = _tar("Dockerfile", "file", data=b"FROM app")
    with (
        patch("prism_cli.docker.routes.builds.build_image", side_effect=PrismError("it builds")),
        pytest.raises(DockerError, match="incomplete"),
    ):
        await _ask(engine, "POST /build", context[: 3 * tarfile.BLOCKSIZE + 1])


@pytest.mark.parametrize(("file", "name"), [("dockerfile", ""), ("Dockerfile", "/Dockerfile")])
async def test_a_dockerfile_is_found_as_in_docker(engine: Engine, file: str, name: str) -> None:
    with (
        patch("prism_cli.docker.routes.builds.build_image", side_effect=PrismError("it builds")),
        pytest.raises(PrismError, match="it builds"),
    ):
        await _ask(engine, "POST /build", _tar(file, data=b"FROM app"), dockerfile=name)


async def test_a_full_disk_is_not_called_a_bug() -> None:
    reader = asyncio.StreamReader()
    reader.feed_data(b"GET / HTTP/1.0\r\n\r\n")
    sent = bytearray()
    handler = AsyncMock(side_effect=OSError(errno.ENOSPC, "full"))
    await serve_connection(handler, reader, Mock(write=sent.extend, drain=AsyncMock()))
    assert b"on the machine of prismctl: [Errno 28] full" in sent


async def test_an_engine_under_nohup_ignores_sighup() -> None:
    numbers: list[int] = []

    def add_signal_handler(number: int, stop: Callable[[], None]) -> None:
        numbers.append(number)
        stop()

    with (
        patch.object(server, "make_request", return_value=pb.CreateSandboxRequest()),
        patch.object(server, "Connection", return_value=AsyncMock()),
        patch.object(server, "Engine", return_value=Mock(close=AsyncMock(return_value=[]))),
        patch.object(signal, "getsignal", {signal.SIGHUP: signal.SIG_IGN}.get),
        patch.object(asyncio.get_running_loop(), "set_default_executor"),
        patch.object(asyncio.get_running_loop(), "add_signal_handler", add_signal_handler),
    ):
        await server.run_engine(Mock(), defaultdict(str), None, [])
    assert numbers == [signal.SIGINT, signal.SIGTERM]
