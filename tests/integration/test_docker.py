"""`prismctl docker` on a real cluster, used by Docker's own Python client."""

import asyncio
import contextlib
import io
import os
import platform
import signal
import socket
import stat
import subprocess
import sys
import tarfile
import urllib.request
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import docker
import pytest
from docker.errors import APIError, ContainerError, ImageNotFound, NotFound
from docker.types import Mount
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker import server  # noqa: F401 - it adds the routes
from prism_cli.docker.box import Box
from prism_cli.docker.engine import ENGINE_LABEL, Engine
from prism_cli.docker.http import serve_connection
from prism_client.aio.connection import Connection
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.config import load_config
from prism_client.errors import ClientError
from tests import needs
from tests.integration.docker_engine import start_engine
from tests.rigs.image_builder import busybox_image
from tests.rigs.programs import checked, environment
from tests.rigs.registry import Registry
from tests.rigs.shared import Project
from tests.rigs.waiting import WAIT_S, wait_for

pytestmark = [
    needs.sandboxes,
    # docker-py leaves the sockets of raw streams to the garbage collector.
    pytest.mark.filterwarnings(
        "ignore::pytest.PytestUnraisableExceptionWarning", "ignore::ResourceWarning"
    ),
]
IMAGE = "box:1"
FOREVER = ["sleep", "1000"]


def sandboxes(project: Project, **labels: str) -> list[pb.Sandbox]:
    found = project.call("ListSandboxes", label_selector=labels).sandboxes
    return [each for each in found if each.state != pb.SANDBOX_STATE_DELETING]


@pytest.fixture(scope="module")
def project(file_project: Project) -> Project:
    """The tests share an engine and an image."""
    return file_project


@pytest.fixture(scope="module")
def client(
    project: Project,
    registry: Registry,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[docker.DockerClient]:
    """A client of an engine that stays. The cluster has `IMAGE`, which it has pulled and tagged."""
    directory = tmp_path_factory.mktemp("engine")
    reference = registry.push(busybox_image(directory / "image"), "docker/box:1")
    path = directory / "socket"
    with socket.socket(socket.AF_UNIX) as of_killed_engine:
        of_killed_engine.bind(str(path))
    with start_engine(
        project.cluster, "serve", f"--socket={path}", "--memory=256Mi", **project.variables
    ) as engine:
        try:
            assert f"DOCKER_HOST=unix://{path} " in engine.stdout.readline()
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            with contextlib.closing(docker.DockerClient(f"unix://{path}", "auto")) as found:
                assert found.images.pull(reference).tag(*IMAGE.split(":"))
                yield found
        finally:
            engine.terminate()
    assert engine.returncode == 0
    assert not path.exists()
    assert sandboxes(project) == []


def run(client: docker.DockerClient, script: str, **options: Any) -> str:
    return client.containers.run(IMAGE, ["sh", "-c", script], remove=True, **options).decode()


def shell(container: Any, script: str, **options: Any) -> str:
    code, output = container.exec_run(["sh", "-c", script], **options)
    assert code == 0, output
    return output.decode()


def archive(**files: str) -> bytes:
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w:gz") as tar:
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            entry.uid = 1000
            tar.addfile(entry, io.BytesIO(text.encode()))
    return data.getvalue()


def status_of(call: Any, *arguments: Any, **options: Any) -> tuple[int, str]:
    with pytest.raises(APIError) as caught:
        call(*arguments, **options)
    return caught.value.status_code, caught.value.explanation


def test_a_container_from_its_creation_to_its_removal(
    client: docker.DockerClient, project: Project
) -> None:
    events = client.events(decode=True, filters={"label": "test=life", "type": "container"})
    script = "cat /given; echo $A >&2; id -u; pwd; sleep 1000 & exit 3"
    box = client.containers.create(
        IMAGE,
        ["sh", "-c", script],
        name="Life_1",
        environment={"A": "b"},
        user="app",
        working_dir="/new",
        labels={"test": "life", "any text": "is a/label"},
        mem_limit="64m",
    )
    assert status_of(client.containers.create, IMAGE, name="Life_1")[0] == 409
    assert status_of(box.exec_run, "true")[0] == 409
    assert box.put_archive("/", archive(given="early\n"))
    for runs in (1, 2):
        box.start()
        assert box.wait() == {"StatusCode": 3, "Error": None}
        assert box.logs(stderr=False) == b"early\n1000\n/new\n" * runs
    assert box.logs(stdout=False, tail=100) == b"b\nb\n"
    assert box.logs(tail=3).count(b"\n") == 3
    # What the command has left behind ends with it, and the memory is free.
    wait_for("the stop", lambda: sandboxes(project)[0].state == pb.SANDBOX_STATE_STOPPED)
    assert sandboxes(project)[0].spec.limits.memory_bytes == 64 << 20
    parts, described = box.get_archive("/given")
    with tarfile.open(fileobj=io.BytesIO(b"".join(parts))) as tar:
        assert tar.getmember("given").uid == 1000
        assert described["size"] == 6
    # Two requests on one connection: the first answer has no body, and must not end it.
    with socket.socket(socket.AF_UNIX) as raw:
        raw.connect(client.api.get_adapter(client.api.base_url).socket_path)
        raw.sendall(b"POST /containers/Life_1/stop HTTP/1.1\r\nHost: a\r\n\r\n" * 2)
        raw.shutdown(socket.SHUT_WR)
        assert raw.makefile("rb").read().count(b"HTTP/1.1 304") == 2
    assert not client.containers.list()
    assert client.containers.list(all=True, filters={"label": "any text", "exited": "3"}) == [box]
    box.remove()
    with pytest.raises(NotFound):
        box.reload()
    actions = [next(events)["Action"] for _ in range(8)]
    assert actions == ["create", "extract-to-dir", *["start", "die"] * 2, "archive-path", "destroy"]
    assert not sandboxes(project)


def test_a_container_whose_sandbox_was_stopped_as_idle_wakes(
    client: docker.DockerClient, project: Project
) -> None:
    box = client.containers.create(IMAGE, FOREVER)
    assert box.put_archive("/", archive(first="1"))
    name = box.id[:12]
    project.call(
        "UpdateSandbox", sandbox=name, idle_timeout={"seconds": 1}, on_idle=pb.ON_IDLE_STOP
    )

    def is_stopped() -> bool:
        return project.call("GetSandbox", sandbox=name).state == pb.SANDBOX_STATE_STOPPED

    wait_for("the first stop", is_stopped)
    assert box.put_archive("/", archive(second="2"))
    wait_for("the second stop", is_stopped)
    with tarfile.open(fileobj=io.BytesIO(b"".join(box.get_archive("/second")[0]))) as tar:
        assert tar.getnames() == ["second"]
    wait_for("the third stop", is_stopped)
    box.start()
    # The command of a container is activity, so a running container is never idle.
    assert shell(box, "cat /first /second") == "12"
    box.remove(force=True)


def test_execs_signals_ports_and_health_of_a_server(client: docker.DockerClient) -> None:
    script = (
        "trap 'echo got' USR1; busybox httpd -f -p 80 -h /etc & while :; do wait; sleep 0.1; done"
    )
    check = {"Test": ["CMD-SHELL", "test -e /well"], "Interval": 10**8, "Retries": 1}
    box = client.containers.run(
        IMAGE, ["sh", "-c", script], detach=True, ports={"80/tcp": None}, healthcheck=check
    )

    def has_health(status: str) -> bool:
        box.reload()
        return box.health == status

    wait_for("a failed check", lambda: has_health("unhealthy"))
    assert box.exec_run(["sh", "-c", "touch /well; echo a; echo b >&2; exit 5"], demux=True) == (
        5,
        (b"a\n", b"b\n"),
    )
    wait_for("a passed check", lambda: has_health("healthy"))
    (place,) = box.ports["80/tcp"]
    assert place["HostIp"] == "127.0.0.1"
    shell(box, "until busybox wget -qO- http://127.0.0.1/group; do sleep 0.05; done")
    with urllib.request.urlopen(f"http://127.0.0.1:{place['HostPort']}/group") as answer:
        assert answer.read().startswith(b"root:")
    taken = {"80/tcp": int(place["HostPort"])}
    other = client.containers.create(IMAGE, ports=taken, auto_remove=True)
    assert "port is already allocated" in status_of(other.start)[1]
    assert shell(box, "busybox tty", tty=True).startswith("/dev/pts/")
    raw = box.exec_run("cat", stdin=True, socket=True).output._sock  # noqa: SLF001
    raw.sendall(b"in")
    raw.shutdown(socket.SHUT_WR)
    assert raw.makefile("rb").read() == b"\1\0\0\0\0\0\0\2in"
    if needs.cgroups.is_met:
        assert box.stats(stream=False, one_shot=True)["memory_stats"]["limit"] == 256 << 20
        box.pause()
        assert status_of(box.exec_run, "true")[0] == 409
        box.unpause()
    assert status_of(box.remove)[0] == 409
    box.kill("USR1")
    wait_for("the signal", box.logs)
    assert shell(box, "busybox wget -qO- http://127.0.0.1/group")  # the server has not got it
    box.stop()
    assert box.wait()["StatusCode"] == 128 + signal.SIGTERM
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", int(place["HostPort"])))
    box.remove()


@pytest.mark.parametrize("user", ["1000", "1234:56", "app"])
def test_cp_with_archive_gives_files_to_the_user_of_the_container(
    client: docker.DockerClient, user: str
) -> None:
    box = client.containers.run(IMAGE, ["sleep", "1000"], user=user, detach=True)
    url = f"{client.api.base_url}/containers/{box.id}/archive?path=/etc&copyUIDGID=1"
    client.api.put(url, data=archive(given="text")).raise_for_status()
    assert shell(box, "stat -c %u:%g /etc/given") == shell(box, "echo $(id -u):$(id -g)")
    box.remove(force=True)


def test_a_restart_policy_can_be_set_later(client: docker.DockerClient) -> None:
    policy = {"Name": "on-failure", "MaximumRetryCount": 1}
    box = client.containers.create(IMAGE, ["sh", "-c", "echo run; exit 1"])
    box.update(restart_policy=policy)
    # Docker's CLI sends an empty policy with each update.
    box.update(mem_limit="64m", restart_policy={"Name": "", "MaximumRetryCount": 0})
    box.start()
    wait_for("the last run", lambda: box.reload() or box.status == "exited")
    with tarfile.open(fileobj=io.BytesIO(b"".join(box.export()))) as tar:
        assert "etc/group" in map(os.path.normpath, tar.getnames())
    assert box.logs() == b"run\n" * 2
    assert box.attrs["HostConfig"]["RestartPolicy"] == policy
    box.remove()


def test_a_container_with_rm_survives_a_restart_but_gets_no_policy(
    client: docker.DockerClient,
) -> None:
    box = client.containers.run(IMAGE, FOREVER, detach=True, auto_remove=True)
    shell(box, "echo kept > /file")
    box.restart(timeout=0)
    assert shell(box, "cat /file") == "kept\n"
    assert next(box.stats(decode=True))["id"] == box.id
    assert status_of(box.update, restart_policy={"Name": "always"})[0] == 409
    box.remove(force=True)


def test_clients_resize_terminals_and_detach_from_them(client: docker.DockerClient) -> None:
    command = ["sh", "-c", "while read _; do busybox stty size; done"]
    api = client.api
    box = client.containers.run(IMAGE, command, detach=True, tty=True, stdin_open=True)
    key = api.exec_create(box.id, command, stdin=True, tty=True, detach_keys="q")["Id"]
    attached = box.attach_socket(params={"stdin": 1, "stdout": 1, "stream": 1, "detachKeys": "q"})
    started = api.exec_start(key, tty=True, socket=True)
    box.resize(33, 77)
    api.exec_resize(key, 33, 77)
    for stream in (attached, started):
        os.write(stream.fileno(), b"\n")
        assert b"33 77\r\n" in stream
        os.write(stream.fileno(), b"q")
        assert stream.read() == b""
    assert api.exec_inspect(key)["Running"]
    box.remove(force=True)


def test_an_image_is_saved_and_pushed(client: docker.DockerClient, registry: Registry) -> None:
    image = client.images.get(IMAGE)
    name = f"{registry.address}/docker/pushed"
    with tarfile.open(fileobj=io.BytesIO(b"".join(image.save()))) as tar:
        assert "manifest.json" in tar.getnames()
    image.tag(name, "1")
    assert '"Pushed"' in client.images.push(name, "1")
    client.images.remove(f"{name}:1")
    assert client.api.prune_builds()["SpaceReclaimed"] == 0


def test_diff_lists_the_changes_with_their_directories_and_without_mounts(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    (tmp_path / "bound").write_text("text")
    script = "echo >> /etc/passwd; mkdir /var/new; rm -r /home; echo > /tmp/bound; echo > /root/own"
    container = client.containers.run(
        IMAGE, ["sh", "-c", script], detach=True, volumes=[f"{tmp_path}:/tmp", "/root"]
    )
    assert container.wait()["StatusCode"] == 0
    found = [f"{'CAD'[each['Kind']]} {each['Path']}" for each in container.diff()]
    assert found == ["C /etc", "C /etc/passwd", "D /home", "C /var", "A /var/new"]
    container.remove(v=True)


def test_an_exec_that_cannot_start_says_why_as_docker_does(client: docker.DockerClient) -> None:
    box = client.containers.run(IMAGE, FOREVER, detach=True)
    failed = "OCI runtime exec failed: exec failed: unable to start container process: {}: unknown"
    no_directory = 'chdir to cwd ("/no") set in config.json failed: no such file or directory'
    cases: list[tuple[str, dict[str, str], int, str]] = [
        ("true", {"user": "x"}, 126, "unable to find user x: no matching entries in passwd file"),
        ("true", {"user": "0:x"}, 126, "unable to find group x: no matching entries in group file"),
        ("/etc/passwd", {}, 126, failed.format('exec: "/etc/passwd": permission denied')),
        ("no", {}, 127, failed.format('exec: "no": executable file not found in $PATH')),
        ("true", {"workdir": "/no"}, 127, failed.format(no_directory)),
    ]
    for command, options, code, why in cases:
        for tty in (False, True):
            found = box.exec_run(command, demux=True, tty=tty, **options)
            assert found == (code, (f"{why}\r\n".encode(), None))
    assert shell(box, "echo prism: sh: Its own words") == "prism: sh: Its own words\n"
    box.remove(force=True)


@needs.agent_rights
def test_changes_of_bind_mounts_go_both_ways(client: docker.DockerClient, tmp_path: Path) -> None:
    (work := tmp_path / "work").mkdir()
    (fixed := tmp_path / "fixed").mkdir()
    for path in (work / "old", work / "kept", fixed / "file", tmp_path / "single"):
        path.write_text("1")
    os.chown(work, 1000, 1000)
    volumes = [f"{work}:/home", f"{fixed}:/fixed:ro", f"{tmp_path}/single:/etc/single", "/home/own"]
    box = client.containers.run(IMAGE, FOREVER, detach=True, volumes=volumes)
    assert shell(box, "ls /home; cat /fixed/file") == "kept\nold\nown\n1"  # without the image's
    assert box.exec_run("touch /fixed/new").exit_code == 1
    shell(box, "cd /home; rm old; mkdir -p a/b; echo 2 > a/b/new; ln -s kept link", user="app")
    shell(box, "echo 3 > /etc/single; touch /home/own/inner")
    assert sorted(os.listdir(work)) == ["a", "kept", "link"]
    assert (work / "a/b/new").read_text() == "2\n"
    assert (tmp_path / "single").read_text() == "3\n"
    (work / "kept").write_text("4")
    (work / "a/b/new").unlink()
    assert shell(box, "cat /home/link; ls /home/a/b") == "4"
    box.exec_run(
        ["sh", "-c", "sleep 0.2; echo 5 > /home/late; touch /done; sleep 1000"], detach=True
    )
    wait_for("the file", lambda: box.put_archive("/tmp", archive()) and (work / "late").exists())
    box.remove(force=True)
    run(client, "echo 6 > /out/result", volumes=[f"{tmp_path}/missing:/out"])
    assert (tmp_path / "missing/result").read_text() == "6\n"


def test_a_part_of_an_image_is_mounted_read_only(client: docker.DockerClient) -> None:
    def mount(source: str) -> Any:
        options = {"ImageOptions": {"Subpath": "etc"}}
        return {"Type": "image", "Source": source, "Target": "/other", **options}

    for source in (IMAGE, client.images.get(IMAGE).id):
        box = client.containers.run(IMAGE, FOREVER, detach=True, mounts=[mount(source)])
        assert shell(box, "cat /other/passwd") == shell(box, "cat /etc/passwd")
        assert box.exec_run("touch /other/new").exit_code == 1
        assert [(it["Type"], it["RW"]) for it in box.attrs["Mounts"]] == [("image", False)]
        box.remove(force=True)
    with pytest.raises(NotFound, match="No such image"):
        client.containers.create(IMAGE, mounts=[mount("missing:1")])


def test_a_container_writes_nothing_outside_of_its_mounts(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    (outside := tmp_path / "outside").mkdir()
    (outside / "file").write_text("safe")
    (shared := tmp_path / "shared/d").mkdir(parents=True)
    (shared / "file").write_text("")
    (shared.parent / "plain").write_text("")
    volumes = [f"{shared.parent}:/m"]
    first, second = (
        client.containers.run(IMAGE, FOREVER, detach=True, volumes=volumes) for _ in range(2)
    )
    # The second one writes into what it still has as a directory and a file, after the first one
    # has made links of them.
    script = "until test -e /go; do sleep 0.05; done; echo x > /m/d/file; echo x > /m/plain"
    waiting = client.api.exec_create(second.id, ["sh", "-c", f"{script}; chmod 4755 /m/plain"])
    output = client.api.exec_start(waiting, stream=True)
    shell(first, f"rm -r /m/d /m/plain; ln -s {outside} /m/d; ln -s {outside}/file /m/plain")
    second.put_archive("/", archive(go=""))
    list(output)
    assert os.listdir(outside) == ["file"]
    assert (outside / "file").read_text() == "safe"
    assert (shared.parent / "plain").lstat().st_mode == stat.S_IFREG | 0o755
    for each in (first, second):
        each.remove(force=True)


def test_a_container_reads_nothing_outside_of_its_mounts(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    for path in ("project/a/conf", "home/conf"):
        (tmp_path / path).mkdir(parents=True)
    (tmp_path / "home/conf/key").write_text("secret")
    (single := tmp_path / "single").write_text("mine")
    volumes = [f"{tmp_path}/project:/p", f"{tmp_path}/project/a/conf:/q", f"{single}:/etc/single"]
    box = client.containers.run(IMAGE, FOREVER, detach=True, volumes=volumes)
    shell(box, f"rm -r /p/a; ln -s {tmp_path}/home /p/a; ln -sf {tmp_path}/home /etc/single")
    assert (tmp_path / "project/a").is_symlink()
    assert b"not all files of" in box.exec_run("ls /q").output
    assert shell(box, "ls /q") == ""
    box.remove(force=True)
    assert not single.is_symlink()
    assert single.read_text() == "mine"


async def test_no_mount_leads_through_a_link_of_a_container(
    client: docker.DockerClient, project: Project, tmp_path: Path
) -> None:
    (work := tmp_path / "work").mkdir()
    (work / "out").mkdir()
    (private := tmp_path / "private").mkdir()
    (private / "key").write_text("secret")
    (work / "own").symlink_to(private)

    def use() -> None:
        box = client.containers.run(IMAGE, FOREVER, detach=True, volumes=[f"{work}:/w"])
        shell(box, "cd /w; rm -r out; ln -s ../private out; ln -s own via; chown -h 7 own")
        shell(box, f"mkdir /d; ln -s {private} /d/link")
        copied = b"".join(box.get_archive("/d")[0])
        box.remove(force=True)
        # As `docker cp` does.
        checked(subprocess.run(["tar", "-xC", work], input=copied, capture_output=True))
        for path in ("out", "out/key", "out/new/deep", "none/../out", "via", "d/link"):
            volumes = [f"{work}/{path}:/m"]
            status, why = status_of(later.containers.create, IMAGE, volumes=volumes)
            assert status == 400
            assert "that a sandbox has made" in why
        assert os.listdir(private) == ["key"]
        assert run(later, "cat /m/key", volumes=[f"{work}/own:/m"]) == "secret"

    async with own_engine(project, tmp_path, []) as (_, later):
        await asyncio.to_thread(use)


def test_a_container_writes_through_no_hard_link_device_or_set_id_bit(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    (shared := tmp_path / "shared").mkdir()
    (cached := tmp_path / "cached").write_text("safe")
    (shared / "linked").hardlink_to(cached)  # as uv, pnpm and `git clone` make them
    (shared / "program").write_text("")
    (shared / "program").chmod(0o6755)
    box = client.containers.run(IMAGE, FOREVER, detach=True, volumes=[f"{shared}:/m"])
    for name in ("device", "directory"):
        os.mknod(shared / name, stat.S_IFCHR | 0o600, os.stat("/dev/null").st_rdev)
    os.mkfifo(shared / "pipe")
    with open(os.open(shared / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as pipe:
        writes = "cd /m; rm linked; for n in linked program device pipe; do echo x > $n; done"
        assert box.exec_run(["sh", "-c", writes]).exit_code == 255
        box.exec_run("mkdir -m 777 /m/directory")
        box.remove(force=True)
        assert cached.read_text() == "safe"
        assert (shared / "linked").read_text() == "x\n"
        assert pipe.read() == b""
    modes = [(shared / name).stat().st_mode for name in ("device", "directory", "program")]
    assert modes == [stat.S_IFCHR | 0o600, stat.S_IFCHR | 0o600, stat.S_IFREG | 0o755]


@pytest.mark.parametrize("command", ["exec", "start"])
def test_no_command_runs_with_outdated_files_unnoticed(
    client: docker.DockerClient, tmp_path: Path, command: str
) -> None:
    box = client.containers.run(
        IMAGE, FOREVER, detach=True, volumes=[f"{tmp_path}:/m"], storage_opt={"size": "32M"}
    )
    (tmp_path / "input").write_bytes(b"x" * (40 << 20))
    if command == "exec":
        result = box.exec_run("touch /ran")
        assert result.exit_code == 126
        assert b"not all files of" in result.output
    else:
        box.kill()
        with pytest.raises(docker.errors.APIError, match="not all files of"):
            box.start()
        box.start()
    (tmp_path / "input").write_text("small")
    assert box.exec_run("sh -c 'ls /ran 2>/dev/null; cat /m/input'").output == b"small"
    box.remove(force=True)


def test_copies_that_fail_do_not_fill_the_disk_of_the_user(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    """After a failure the old name of a moved file stays, so each move adds a copy."""
    box = client.containers.run(
        IMAGE, FOREVER, detach=True, volumes=[f"{tmp_path}:/m"], storage_opt={"size": "32M"}
    )
    box.exec_run(["sh", "-c", "cd /m; touch $(printf '\\351'); busybox truncate -s 20000000 0"])
    for number in range(4):
        box.exec_run(f"mv /m/{number} /m/{number + 1}")
    box.remove(force=True)
    assert sorted(os.listdir(tmp_path)) == ["0", "1", "2"]


@pytest.mark.parametrize(
    ("script", "why"),
    [
        ("mv /m/data /m/$(printf 'caf\\351')", "no such file"),
        ("mv /m/data /m/large; busybox truncate -s 11000000000 /m/large", "larger than the disk"),
        ("rm /m/data; touch /m/$(printf '\\033[2J\\351')", r"\\\\x1b\[2J"),
        ("rm /m/data /.prism-mounts", "has lost its disk"),  # as after a start on another node
    ],
)
def test_no_file_of_the_user_is_deleted_if_a_copy_fails(
    client: docker.DockerClient, tmp_path: Path, script: str, why: str
) -> None:
    (tmp_path / "data").write_text("mine")
    with pytest.raises(ContainerError, match=f"(?i)status 255.*not all changes.*{why}"):
        run(client, script, volumes=[f"{tmp_path}:/m"])
    assert os.listdir(tmp_path) == ["data"]


def test_an_exec_whose_results_are_not_copied_back_fails_once(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    box = client.containers.run(IMAGE, FOREVER, detach=True, volumes=[f"{tmp_path}:/m"])
    status, said = box.exec_run("busybox truncate -s 11000000000 /m/result")
    assert status == 255
    assert "not all changes in /m" in said.decode()
    assert shell(box, "echo on") == "on\n"
    box.remove(force=True)


@pytest.mark.parametrize("mode", ["rw", "ro"])
def test_a_container_starts_with_the_files_that_a_running_neighbour_has_written(
    client: docker.DockerClient, tmp_path: Path, mode: str
) -> None:
    (tmp_path / "static").mkdir()
    (tmp_path / "static/page").write_text("old\n")
    network = client.networks.create(f"neighbours-{mode}")
    script = ["sh", "-c", "echo new > /app/static/page; echo done; exec sleep 1000"]
    writer = client.containers.run(
        IMAGE, script, detach=True, volumes=[f"{tmp_path}:/app"], network=network.name
    )
    wait_for("the write", writer.logs)
    volumes = [f"{tmp_path}/static:/static:{mode}"]
    assert run(client, "cat /static/page", volumes=volumes, network=network.name) == "new\n"
    writer.remove(force=True)
    network.remove()


@pytest.mark.parametrize("ending", ["exec", "stop"])
def test_a_file_that_both_sides_change_is_kept_twice_and_is_an_error(
    client: docker.DockerClient, tmp_path: Path, ending: str
) -> None:
    for name in ("log", "same", "mode"):
        (tmp_path / name).write_text("start\n")
    writes = "cd /m; for n in log same mode; do echo container >> $n; done"
    script = ["sh", "-c", f"{writes}; echo done; exec sleep 1000"]
    box = client.containers.run(IMAGE, script, detach=True, volumes=[f"{tmp_path}:/m"])
    wait_for("the writes", box.logs)
    (tmp_path / "log").write_text("start\nhost\n")
    (tmp_path / "same").write_text("start\ncontainer\n")
    (tmp_path / "mode").chmod(0o600)
    if ending == "exec":
        status, said = box.exec_run("true")
        assert status == 255
        assert shell(box, "cat /m/log") == "start\nhost\n"
    else:
        box.stop()
        said = box.logs()
    box.remove(force=True)
    (copy,) = tmp_path.glob("*.conflict-*")
    assert f"log: both sides have changed it; the container's version is in {copy}" in said.decode()
    assert (tmp_path / "log").read_text() == "start\nhost\n"
    assert copy.read_text() == "start\ncontainer\n"
    assert (tmp_path / "mode").read_text() == "start\ncontainer\n"


def test_a_chown_does_not_undo_an_edit_of_the_user(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    (tmp_path / "code").write_text("old")
    script = ["sh", "-c", "chown -R 1000 /m; echo done; sleep 1000"]
    box = client.containers.run(IMAGE, script, detach=True, volumes=[f"{tmp_path}:/m"])
    wait_for("the chown", box.logs)
    (tmp_path / "code").write_text("new")
    box.remove(force=True)
    assert (tmp_path / "code").read_text() == "new"


def test_a_container_that_waits_for_room_can_be_removed(
    client: docker.DockerClient, project: Project
) -> None:
    box = client.containers.create(IMAGE, FOREVER)
    with project.cordoned("one", "two"), ThreadPoolExecutor() as pool:
        start = pool.submit(status_of, box.start)
        wait_for("the sandbox", lambda: sandboxes(project))
        box.remove(force=True)
        assert start.result()[0] == 409
        assert sandboxes(project) == []


def test_networks_connect_only_their_own_containers(client: docker.DockerClient) -> None:
    front, back = (client.networks.create(name) for name in ("front", "back"))
    serve = ["busybox", "httpd", "-f", "-h", "/etc"]
    proxy = client.containers.create(IMAGE, serve, network="front", name="proxy")
    back.connect(proxy, aliases=["the_proxy"])
    proxy.start()
    db = client.containers.run(IMAGE, serve, network="back", name="db", detach=True)
    get = "until busybox wget -qO- http://{}/group; do sleep 0.1; done"
    assert shell(db, get.format("the_proxy")).endswith("app\n")
    assert shell(proxy, get.format("db")).endswith("app\n")
    assert run(client, get.format("proxy"), network="front")
    with pytest.raises(ContainerError, match="bad address"):
        run(client, "busybox wget -qO- http://db/group", network="front")
    assert "has started" in status_of(front.connect, db)[1]
    assert status_of(back.remove)[0] == 403
    for each in (proxy, db):
        each.remove(force=True)
    assert sorted(client.networks.prune()["NetworksDeleted"]) == ["back", "front"]


def test_volumes_keep_files_and_a_prune_spares_those_of_others(
    client: docker.DockerClient, project: Project
) -> None:
    project.call("CreateVolume", name="theirs")
    run(client, "echo kept > /v/file", volumes=["My_data:/v"])
    user = client.containers.create(IMAGE, mounts=[Mount("/v", "My_data")])
    assert status_of(client.volumes.get("My_data").remove)[0] == 409
    user.remove()
    assert run(client, "cat /v/file", volumes=["My_data:/v:ro"]) == "kept\n"
    assert client.volumes.prune({"all": True})["VolumesDeleted"] == ["My_data"]
    assert [each.name for each in client.volumes.list()] == ["theirs"]


def successor(client: docker.DockerClient, old: Any, **options: Any) -> Any:
    """Create a container with the first volume of another one, as Compose does."""
    first = old.attrs["Mounts"][0]
    mounts = [Mount(first["Destination"], first["Name"])]
    return client.containers.create(IMAGE, FOREVER, mounts=mounts, **options)


def test_a_recreated_container_keeps_its_anonymous_volumes(client: docker.DockerClient) -> None:
    old = box = client.containers.run(IMAGE, FOREVER, detach=True, volumes=["/home", "/home/in"])
    shell(box, "cd /home; rm -r app; echo rows > db; touch in/other; chown 7:8 . db; chmod 700 .")
    for _ in range(2):  # the first successor never starts
        old = box
        box = successor(client, box)
        old.remove(force=True)
    box.start()
    found = shell(box, "cd /home; ls; cat db; busybox stat -c '%u:%g %a' . db")
    assert found == "db\nrows\n7:8 700\n7:8 644\n"
    volume = client.volumes.get(box.attrs["Mounts"][0]["Name"])
    assert status_of(volume.remove)[0] == 409
    box.remove(force=True)
    assert volume not in client.volumes.list()
    assert "with its last container" in status_of(successor, client, old)[1]


def test_secrets_for_a_successor_do_not_lose_the_last_writes(client: docker.DockerClient) -> None:
    old = client.containers.run(IMAGE, FOREVER, detach=True, volumes=["/data"])
    new = successor(client, old)
    new.put_archive("/", archive(**{"data/secret": "new"}))  # Compose stops the old one later
    shell(old, "echo rows > /data/db; echo old > /data/secret")
    old.remove(force=True)
    new.start()
    assert shell(new, "cat /data/db /data/secret") == "rows\nnew"
    new.remove(force=True)


def test_an_anonymous_volume_does_not_write_into_new_mounts_below_it(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    run(client, "echo rows > /v/db", volumes=["below:/v"])
    old = client.containers.run(IMAGE, FOREVER, detach=True, volumes=["/data"])
    shell(old, "cd /data; mkdir named bound; for f in db named/db bound/db; do echo old > $f; done")
    new = successor(client, old, volumes=["below:/data/named", f"{tmp_path}:/data/bound"])
    old.remove(force=True)
    new.start()
    found = shell(new, "cat /data/db /data/named/db")
    new.remove(force=True)
    client.volumes.get("below").remove()
    assert found == "old\nrows\n"
    assert os.listdir(tmp_path) == []


async def test_a_container_stays_if_its_successor_cannot_get_its_volume(
    client: docker.DockerClient,
    project: Project,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def use() -> None:
        old = own.containers.run(IMAGE, FOREVER, detach=True, volumes=["/data"])
        shell(old, "echo rows > /data/db")
        new = successor(own, old)
        with monkeypatch.context() as patch:
            patch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
            assert "cannot be copied" in status_of(old.remove, force=True)[1]
        new.start()
        assert shell(new, "cat /data/db") == "rows\n"

    async with own_engine(project, tmp_path, []) as (_, own):
        await asyncio.to_thread(use)


def test_images_are_built_committed_and_removed(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    (tmp_path / "word").write_text("copied")
    (tmp_path / "Dockerfile").write_text(
        f'FROM {IMAGE}\nARG A\nCOPY word /\nRUN echo $A >> /word\nCMD ["cat", "/word"]'
    )
    labels = {"note": "it's $A"}
    built, _ = client.images.build(path=str(tmp_path), buildargs={"A": "!"}, labels=labels)
    assert built.tags == []
    assert built.labels == labels
    box = client.containers.run(built.short_id, detach=True, environment=["B=1"])
    assert box.wait()["StatusCode"] == 0
    assert box.logs() == b"copied!\n"
    committed = box.commit("team/app", "v2", changes="USER app")
    assert (
        client.containers.run("team/app:v2", ["sh", "-c", "id -u; echo $B"], remove=True)
        == b"1000\n1\n"
    )
    assert status_of(client.images.remove, built.id)[0] == 409
    with pytest.raises(docker.errors.ImageLoadError):
        client.images.load(b"no archive")
    box.remove()
    assert client.images.prune()["ImagesDeleted"] == [{"Deleted": built.id}]
    client.images.remove(committed.id)
    with pytest.raises(ImageNotFound):
        client.containers.create("team/app:v2")
    with pytest.raises(docker.errors.BuildError, match=r"'/bin/sh -c exit 4' .* code: 4\nline 2"):
        client.images.build(fileobj=io.BytesIO(f"FROM {IMAGE}\nRUN exit 4".encode()))


def test_an_image_has_the_names_of_all_nodes(
    client: docker.DockerClient, project: Project, registry: Registry, tmp_path: Path
) -> None:
    layout = busybox_image(tmp_path / "image", environment={"A": "names"})
    names = [registry.push(layout, f"docker/{node}:1") for node in ("one", "two")]
    for node, name in zip(("one", "two"), names, strict=True):
        list(project.call("PullImage", image=name, node=node))
    assert sorted(client.images.get(names[0]).tags) == names
    assert client.api.remove_image(names[0]) == [{"Untagged": names[0]}]


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"network_mode": "host"}, "the network of the host"),
        ({"pid_mode": "host"}, "PidMode"),
        ({"devices": ["/dev/sda"]}, "the device /dev/sda"),
        ({"volumes": ["/var/run/docker.sock:/var/run/docker.sock"]}, "a mount of Docker's socket"),
        ({"ports": {"53/udp": 5353}}, "only TCP"),
        ({"mounts": [Mount("/m", "/tmp", "bind", propagation="rshared")]}, "propagation"),
        ({"lxc_conf": {"a": "b"}}, "LxcConf"),  # a field that the engine does not know
    ],
)
def test_what_a_sandbox_cannot_do_is_refused(
    client: docker.DockerClient, options: dict[str, Any], why: str
) -> None:
    status, message = status_of(client.containers.create, IMAGE, **options)
    assert status == 400, message
    assert why in message, message


def test_the_daemon_has_the_architecture_of_the_nodes(
    client: docker.DockerClient, project: Project
) -> None:
    wanted = client.images.get(IMAGE).attrs["Architecture"]
    assert {each.architecture for each in project.call("ListNodes").nodes} == {wanted}
    assert client.version()["Arch"] == wanted
    assert client.info()["Architecture"] == platform.machine()


async def test_parameters_that_would_change_the_result_are_not_dropped(
    client: docker.DockerClient, project: Project, tmp_path: Path
) -> None:
    said: list[str] = []

    def use() -> None:
        box = own.containers.create(IMAGE)
        assert status_of(box.remove, link=True)[0] == 400
        for until in ("1h30m", "2001-02-03T04:05:06Z", "1000.5"):
            assert not own.containers.prune({"until": until})["ContainersDeleted"]
        assert own.containers.prune({"until": "1ns"})["ContainersDeleted"] == [box.id]
        context = io.BytesIO(b"WRONG")
        assert "pull of a build" in status_of(own.images.build, fileobj=context, pull=True)[1]
        assert "s390x" in status_of(own.images.pull, IMAGE, platform="linux/s390x")[1]

    async with own_engine(project, tmp_path, said) as (_, own):
        await asyncio.to_thread(use)
    assert not said


@pytest.mark.parametrize(
    "options", [{"privileged": True}, {"cap_add": ["SYS_ADMIN"]}, {"devices": ["/dev/fuse"]}]
)
def test_a_privileged_container_does_not_start_without_virtual_machines(
    client: docker.DockerClient, options: dict[str, Any]
) -> None:
    container = client.containers.create(IMAGE, **options)
    _, message = status_of(container.start)
    container.remove()
    assert "need a node with virtual machines (prism-agent --vm-accelerator kvm)" in message


def test_an_invalid_health_check_starts_no_command(
    client: docker.DockerClient, project: Project
) -> None:
    config = {
        "Image": IMAGE,
        "Cmd": FOREVER,
        "Healthcheck": {"Test": ["CMD", "true"], "Retries": "x"},
    }
    made = client.api.create_container_from_config(config)
    try:
        assert status_of(client.api.start, made)[0] == 400
        assert not sandboxes(project)
    finally:
        client.api.remove_container(made, force=True)


def test_further_groups_count_for_the_command_and_for_execs(client: docker.DockerClient) -> None:
    show = "echo $(grep Groups /proc/self/status)"
    box = client.containers.run(
        IMAGE, ["sh", "-c", f"{show}; sleep 1000"], detach=True, user="7:8", group_add=["root", 99]
    )
    assert wait_for("the output", box.logs) == b"Groups: 0 8 99\n"
    assert shell(box, show, user="5:5") == "Groups: 0 5 99\n"
    box.remove(force=True)
    other = client.containers.create(IMAGE, FOREVER, group_add=["nobody-has-it"])
    assert "unable to find group nobody-has-it" in status_of(other.start)[1]
    other.remove()


def test_a_prune_says_how_much_space_it_has_freed(client: docker.DockerClient) -> None:
    script = "head -c 5000000 /dev/urandom > /large"
    box = client.containers.run(IMAGE, ["sh", "-c", script], detach=True, labels=["large"])
    box.wait()
    pruned = client.containers.prune({"label": "large"})
    assert pruned["ContainersDeleted"] == [box.id]
    assert 5_000_000 <= pruned["SpaceReclaimed"] < 10_000_000


def test_a_harmless_setting_is_a_warning(client: docker.DockerClient) -> None:
    made = client.api.create_container(IMAGE, host_config={"CpuShares": 2})
    assert made["Warnings"] == ["Prism ignores CpuShares: a sandbox has no such setting"]
    client.api.remove_container(made)


def test_a_container_stays_hardened_after_a_restart(
    client: docker.DockerClient, tmp_path: Path
) -> None:
    (tmp_path / "conf").write_text("bound\n")
    box = client.containers.run(
        IMAGE,
        FOREVER,
        detach=True,
        read_only=True,
        working_dir="/new",
        volumes=[f"{tmp_path}/conf:/etc/conf:ro", f"{tmp_path}:/data"],
        tmpfs={"/tmp": "size=1m"},
        cap_drop=["ALL"],
        cap_add=["NET_RAW"],
        security_opt=["no-new-privileges"],
        ulimits=[{"Name": "nofile", "Soft": 77, "Hard": 99}],
        shm_size="2m",
        extra_hosts={"db.test": "127.0.0.7"},
        hostname="front",
    )
    script = """
        hostname
        touch /file 2>/dev/null || echo read-only; ls /tmp; touch /tmp/file; pwd; cat /etc/conf
        grep -E 'CapEff|NoNewPrivs' /proc/self/status | cut -f2; ulimit -n; tail -1 /etc/hosts
        echo $(($(busybox stat -fc '%b * %S' /tmp))) $(($(busybox stat -fc '%b * %S' /dev/shm)))
    """
    expected = "front read-only /new bound 0000000000002000 1 77 127.0.0.7 db.test 1048576 2097152"
    assert shell(box, script).split() == expected.split()
    box.restart(timeout=0)
    assert shell(box, script).split() == expected.split()
    box.remove(force=True)


def test_a_container_that_the_cluster_ends_says_so(
    client: docker.DockerClient, project: Project
) -> None:
    box = client.containers.run(IMAGE, FOREVER, detach=True)
    project.call("DeleteSandbox", sandbox=box.id[:12], force=True)
    assert box.wait()["StatusCode"] == 255
    box.reload()
    assert box.attrs["State"]["Error"].startswith("Prism has ended the container")
    box.remove()


@pytest.mark.parametrize(("killed", "status"), [("program", 137), ("engine", 130)])
def test_no_sandbox_stays_after_the_program(
    client: docker.DockerClient, project: Project, killed: str, status: int
) -> None:
    program = (
        "import docker, os, signal; signal.signal(signal.SIGINT, signal.SIG_DFL);"
        f"docker.from_env().containers.run({IMAGE!r}, {FOREVER}, detach=True);"
        "print(os.getpid(), flush=True); signal.pause()"
    )
    command = [sys.executable, "-m", "prism_cli", f"--api={project.api}", "docker"]
    with subprocess.Popen(
        [*command, "--label=test=ends", "--", sys.executable, "-c", program],
        env=environment() | project.variables,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as engine:
        pid = int(engine.stdout.readline())
        assert len(sandboxes(project, test="ends")) == 1
        os.kill(*((pid, signal.SIGKILL) if killed == "program" else (engine.pid, signal.SIGINT)))
    assert engine.returncode == status
    assert sandboxes(project, test="ends") == []


@contextlib.asynccontextmanager
async def own_engine(
    project: Project, directory: Path, said: list[str], **options: Any
) -> AsyncIterator[tuple[Engine, docker.DockerClient]]:
    """Run an engine in this process. Use its client in another thread."""
    connection = Connection(load_config(project.api, project=project.name))
    engine = Engine(connection, pb.CreateSandboxRequest(), {}, said.append, **options)
    async with await asyncio.start_unix_server(
        lambda *streams: engine.spawn(serve_connection(engine.handle, *streams)), directory / "s"
    ):
        try:
            with contextlib.closing(docker.DockerClient(f"unix://{directory}/s", "1.44")) as own:
                yield engine, own
        finally:
            await engine.close()
            await connection.close()


async def fail(*_: object) -> None:
    raise ClientError("the cluster has no leader")


async def test_a_failed_automatic_removal_lets_no_client_wait(
    client: docker.DockerClient,
    project: Project,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Box, "delete", fail)
    said: list[str] = []

    def use() -> None:
        box = own.containers.create(IMAGE, ["sh", "-c", "exit 3"], auto_remove=True)
        url = f"{own.api.base_url}/containers/{box.id}/wait?condition=removed"
        with own.api.post(url, stream=True, timeout=WAIT_S) as waiting:
            box.start()
            assert waiting.json()["StatusCode"] == 3
        assert own.containers.list(all=True) == []
        assert len(sandboxes(project)) == 1

    async with own_engine(project, tmp_path, said) as (_, own):
        await asyncio.to_thread(use)
    assert "stays until its ttl has passed: the cluster has no leader" in said[0]
    assert not sandboxes(project)  # the engine removes it at its end


async def test_no_command_runs_if_a_read_only_mount_cannot_be_sealed(
    client: docker.DockerClient,
    project: Project,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (fixed := tmp_path / "fixed").mkdir()
    (fixed / "file").write_text("1")

    def use() -> None:
        script = ["sh", "-c", "cat /m/file; echo 2 > /m/file"]
        box = own.containers.create(IMAGE, script, volumes=[f"{fixed}:/m:ro"])
        with monkeypatch.context() as patch:
            patch.setattr(AsyncSandbox, "restart", fail)
            assert "no leader" in status_of(box.start)[1]
        assert not sandboxes(project)
        box.start()
        assert box.wait()["StatusCode"] == 1
        assert box.logs(stderr=False) == b"1"

    async with own_engine(project, tmp_path, []) as (_, own):
        await asyncio.to_thread(use)
    assert (fixed / "file").read_text() == "1"


async def test_sandboxes_expire_only_when_their_engine_is_gone(
    client: docker.DockerClient, project: Project, tmp_path: Path, slack: int
) -> None:
    def use() -> None:
        own.containers.run(IMAGE, FOREVER, detach=True)
        (first,) = sandboxes(project, **{ENGINE_LABEL: engine.id})
        assert first.spec.ttl.seconds == 3 * slack
        later_s = first.expire_time.seconds + 3 * slack
        wait_for("renewals", lambda: sandboxes(project)[0].expire_time.seconds > later_s)

    async with own_engine(project, tmp_path, [], lease_s=3.0 * slack) as (engine, own):
        await asyncio.to_thread(use)
