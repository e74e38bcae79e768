"""The API of E2B, on a real cluster."""

import base64
import hashlib
import http.client
import json
import struct
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from prism_client import Prism
from prism_contract.limits import MIB
from tests import needs
from tests.integration.gateway.e2b_sandboxes import serve
from tests.integration.gateway.hostile_requests import many_lists, watched
from tests.integration.gateway.sockets import SocketClient
from tests.rigs.gateway import Answer, E2BSandbox, GatewayClient, run_gateway
from tests.rigs.shared import Project
from tests.rigs.waiting import wait_for


@pytest.fixture(scope="module")
def sandbox(gateway: GatewayClient) -> E2BSandbox:
    """A sandbox that the tests share."""
    return gateway.create()


def test_a_sandbox_from_its_creation_to_its_end(gateway: GatewayClient) -> None:
    sandbox = gateway.create(metadata={"job": "1", "note": "a b"}, envVars={"WORD": "hello"})
    assert sandbox.run("whoami; pwd; echo $WORD") == (0, "user\n/home/user\nhello\n")
    assert sandbox.run("exit 3") == (3, "")
    # The file counts if the image has sudo.
    assert sandbox.run("stat -c '%a %U' /etc/sudoers.d/user") == (0, "440 root\n")
    [listed] = gateway.api("GET", "/v2/sandboxes?metadata=job%3D1").json
    assert listed["sandboxID"] == sandbox.id
    assert listed["metadata"] == {"job": "1", "note": "a b"}
    path = f"/sandboxes/{sandbox.id}"
    if needs.cgroups.is_met:
        assert gateway.api("POST", f"{path}/pause").status == 204
        assert gateway.request("GET", "/health", headers=sandbox.headers()).status == 502
        assert gateway.api("POST", f"/v2{path}/connect", {"timeout": 60}).status == 201
    assert gateway.request("GET", "/health", headers=sandbox.headers()).status == 204
    assert gateway.api("DELETE", path).status == 204
    assert gateway.api("DELETE", path).status == 404
    gone = gateway.request("GET", "/health", headers=sandbox.headers())
    assert gone.status == 502
    assert "was not found" in gone.json["message"]


@needs.cgroups
def test_a_sandbox_is_paused_at_its_timeout_and_woken_by_the_next_command(
    gateway: GatewayClient, slack: int
) -> None:
    sandbox = gateway.create(timeout=slack, autoPause=True, autoResume={"enabled": True})
    path = f"/sandboxes/{sandbox.id}"

    def is_paused() -> bool:
        return bool(gateway.api("GET", path).json["state"] == "paused")

    wait_for("the pause", is_paused)
    assert gateway.request("GET", "/health", headers=sandbox.headers()).status == 502
    assert gateway.api("GET", path).json["expiresAt"] is None
    assert gateway.api("GET", path).json["lifecycle"] == {"autoResume": True, "onTimeout": "pause"}
    assert sandbox.run("echo $((6 * 7))") == (0, "42\n")
    assert not is_paused()
    assert gateway.api("POST", f"{path}/timeout", {"timeout": 0}).status == 204
    wait_for("the second pause", is_paused)


@pytest.mark.parametrize("pauses_at_timeout", [False, True])
def test_a_paused_sandbox_stays_until_it_is_killed_and_connect_sets_a_timeout(
    pauses_at_timeout: bool, gateway_project: Project, gateway: GatewayClient
) -> None:
    sandbox = gateway.create(timeout=600, autoPause=pauses_at_timeout)
    path = f"/sandboxes/{sandbox.id}"

    def hours_until(field: str, path: str = path) -> int | None:
        end = gateway.api("GET", path).json[field]
        return end and round((datetime.fromisoformat(end) - datetime.now(UTC)) / timedelta(hours=1))

    assert gateway.api("POST", f"{path}/pause", {"memory": False}).status == 204
    assert hours_until("expiresAt") is None
    assert gateway.api("GET", path).json["pausedRetentionSeconds"] is None
    for seconds, hours in ((7200, 2), (None, None)):
        retention = {"pausedRetentionSeconds": seconds}
        assert gateway.api("PUT", f"{path}/paused-retention", retention).status == 204
        assert hours_until("expiresAt") == hours
    [fork] = gateway.api("POST", f"{path}/fork", {"timeout": 7200}).json
    fork_path = f"/sandboxes/{fork['sandbox']['sandboxID']}"
    assert gateway.api("POST", f"{fork_path}/connect", {"timeout": 60}).status == 200
    assert hours_until("endAt", fork_path) == 2

    # This is what a connect leaves that fails after the start. Its retry sets the timeout.
    with Prism(gateway_project.api) as prism:
        prism.connect(sandbox.id).start()
    for timeout_s in (3600, 60):
        assert gateway.api("POST", f"{path}/connect", {"timeout": timeout_s}).status == 200
        assert hours_until("endAt") == 1
    for each in (path, fork_path):
        assert gateway.api("DELETE", each).status == 204


@needs.cgroups
def test_a_paused_sandbox_is_kept_as_long_as_the_client_wants(
    gateway_project: Project, gateway: GatewayClient
) -> None:
    wakes = {"autoPause": True, "autoResume": {"enabled": True}}
    sandbox = gateway.create(timeout=7200, pausedRetentionSeconds=3600, **wakes)
    path = f"/sandboxes/{sandbox.id}"
    with Prism(gateway_project.api) as prism:

        def hours_left() -> int:
            end = prism.connect(sandbox.id).info().expire_time
            assert end is not None
            return round((end - datetime.now(UTC)).total_seconds() / 3600)

        assert hours_left() == 3
        assert gateway.api("POST", f"{path}/pause").status == 204
        assert hours_left() == 1
        longer = {"pausedRetentionSeconds": 4 * 3600}
        assert gateway.api("PUT", f"{path}/paused-retention", longer).status == 204
        assert hours_left() == 4
        assert sandbox.run("true") == (0, "")
        wait_for("the time for the next run and pause", lambda: hours_left() == 6)
    assert gateway.api("GET", path).json["pausedRetentionSeconds"] == 4 * 3600


def test_a_field_that_prism_would_ignore_is_refused(
    gateway: GatewayClient, sandbox: E2BSandbox
) -> None:
    refused: dict[str, dict[str, Any]] = {
        "'later'": {"later": False},
        "network.exposeLocalhostPorts": {"network": {"exposeLocalhostPorts": False}},
        "volumeMounts.'readOnly'": {"volumeMounts": [{"name": "a", "readOnly": True}]},
        "pausedRetentionSeconds": {"pausedRetentionSeconds": 1},
    }
    for name, fields in refused.items():
        answer = gateway.api("POST", "/v2/sandboxes", fields)
        assert answer.status == 400
        assert answer.json["message"].partition(":")[0] == name
    assert gateway.api("GET", "/v2/sandboxes?later=1").status == 400
    assert sandbox.call("filesystem.Filesystem/Remove", path="a", dryRun=True).status == 400


def test_the_pid_of_a_command_is_that_of_its_process(sandbox: E2BSandbox) -> None:
    process = {"cmd": "/bin/sh", "args": ["-c", "exec sleep 987"]}

    def find() -> list[int]:
        running = sandbox.call("process.Process/List").json["processes"]
        return [each["pid"] for each in running if each["config"]["args"] == process["args"]]

    with ThreadPoolExecutor() as threads:
        start = threads.submit(sandbox.stream, "process.Process/Start", process=process)
        [pid] = wait_for("the command", find)
        assert pid > 1
        assert sandbox.run(f"kill -TERM {pid}") == (0, "")
    first, last, _ = start.result()
    assert first["event"]["start"]["pid"] == pid
    assert last["event"]["end"]["status"] == "signal: 15"


def test_a_command_gets_a_stream_of_input_and_a_signal(sandbox: E2BSandbox) -> None:
    events = sandbox.follow("process.Process/Start", process={"cmd": "/bin/cat"}, stdin=True)
    process = {"pid": next(events)["event"]["start"]["pid"]}
    messages = {"start": {"process": process}}, {"data": {"input": {"stdin": "YQ=="}}}
    body = b"".join(
        struct.pack(">BI", 0, len(it)) + it.encode() for it in map(json.dumps, messages)
    )
    headers = {**sandbox.headers(), "Content-Type": "application/connect+json"}
    answer = sandbox.gateway.request("POST", "/process.Process/StreamInput", body, headers)
    assert answer.body == b"\0\0\0\0\2{}\2\0\0\0\2{}"
    assert {"event": {"data": {"stdout": "YQ=="}}} in events
    sandbox.call("process.Process/SendSignal", process=process, signal="SIGNAL_SIGKILL")
    assert [*events][-2]["event"]["end"]["status"] == "signal: 9"


def test_stat_follows_links_and_remove_does_not(sandbox: E2BSandbox) -> None:
    sandbox.run("mkdir -p /tmp/l/d/kept; cd /tmp/l; ln -s d a; ln -s a b; ln -s c c; ln -s no e")
    for name, target in (("b", "d"), ("c", "c"), ("e", "no")):
        entry = sandbox.call("filesystem.Filesystem/Stat", path=f"/tmp/l/{name}").json["entry"]
        assert entry["symlinkTarget"] == f"/tmp/l/{target}"
    for name in ("b/", "a", "c", "e", "missing"):
        assert sandbox.call("filesystem.Filesystem/Remove", path=f"/tmp/l/{name}").status == 200
    assert sandbox.run("cd /tmp/l && echo * */*") == (0, "d d/kept\n")


def test_pages_metrics_and_unknown_routes(gateway: GatewayClient, sandbox: E2BSandbox) -> None:
    newest = gateway.create()
    first = gateway.api("GET", "/v2/sandboxes?limit=1")
    rest = gateway.api("GET", f"/v2/sandboxes?nextToken={first.headers['x-next-token']}")
    assert [each["sandboxID"] for each in first.json] == [newest.id]
    assert {each["sandboxID"] for each in rest.json} & {newest.id, sandbox.id} == {sandbox.id}
    assert gateway.api("DELETE", f"/sandboxes/{newest.id}").status == 204
    assert gateway.request("GET", "/metrics", headers=sandbox.headers()).json["mem_total"] > 0
    assert gateway.api("GET", f"/sandboxes/{sandbox.id}/later").status == 501


#: Lets the commands that set up a sandbox end before its node has reported the start.
_QUICK_SET_UP = """
from prism_gateway.e2b.api import creation
async def set_up(*arguments):
    pass
creation._set_up = set_up
"""


def test_a_new_sandbox_counts_as_running_at_once(gateway_project: Project) -> None:
    with run_gateway(gateway_project.api, prelude=_QUICK_SET_UP) as gateway:
        for _ in range(3):
            key = gateway.create().id
            assert key in [each["sandboxID"] for each in gateway.api("GET", "/v2/sandboxes").json]
            assert gateway.api("DELETE", f"/sandboxes/{key}").status == 204


#: Deletes the first of the forks before the gateway looks at it.
_LOSE_A_FORK = """
from prism_gateway.e2b.api import service
start_all = service.start_all
async def lose_one(connection, *arguments):
    forks = await start_all(connection, *arguments)
    await service.delete_sandbox(connection, forks[0].id)
    return forks
service.start_all = lose_one
"""


def test_each_fork_has_its_own_result(gateway_project: Project, sandbox: E2BSandbox) -> None:
    with run_gateway(gateway_project.api, prelude=_LOSE_A_FORK) as gateway:
        lost, made = gateway.api("POST", f"/sandboxes/{sandbox.id}/fork", {"count": 2}).json
        assert "error" in lost
        assert gateway.api("DELETE", f"/sandboxes/{made['sandbox']['sandboxID']}").status == 204


def test_files_belong_to_the_user(gateway: GatewayClient, sandbox: E2BSandbox) -> None:
    headers = {**sandbox.headers(), "Content-Type": "application/octet-stream"}
    content = bytes(range(256)) * 8192
    written = gateway.request("POST", "/files?path=new/a.bin", content, headers)
    assert written.json == [{"path": "/home/user/new/a.bin", "name": "a.bin", "type": "file"}]
    assert gateway.request("GET", "/files?path=new/a.bin", headers=headers).body == content
    entry = sandbox.call("filesystem.Filesystem/Stat", path="new/a.bin").json["entry"]
    assert entry["owner"] == "user"
    assert entry["permissions"] == "-rw-r--r--"
    # As in E2B, a client may write everywhere. Its files belong to the user, like new directories.
    assert gateway.request("POST", "/files?path=/app/src/a.py", b"1", headers).status == 200
    assert gateway.request("POST", "/files?path=/etc/own", b"1", headers).status == 200
    assert sandbox.run("stat -c %U:%G /app /app/src/a.py /etc/own /etc")[1].split() == [
        "user:user",
        "user:user",
        "user:user",
        "root:root",
    ]
    for path in ("/srv2/a", "/srv2/new/../b/"):
        assert sandbox.call("filesystem.Filesystem/MakeDir", path=path).status == 200
    assert sandbox.run("touch /srv2/a/b; ls /srv2") == (0, "a\nb\n")
    sandbox.call("filesystem.Filesystem/Move", source="/etc/own", destination="/tmp/own/")
    root = {**headers, "Authorization": f"Basic {base64.b64encode(b'root:').decode()}"}
    assert gateway.request("POST", "/files?path=/tmp/roots", b"1", root).status == 200
    assert gateway.request("POST", "/files?path=/tmp/roots", b"2", headers).status == 200
    assert sandbox.run("stat -c %U:%F /tmp/own /tmp/roots")[1] == "user:regular file\n" * 2
    assert gateway.request("GET", "/files?path=none", headers=headers).status == 404
    parts = b'--x\r\nContent-Disposition: form-data; name="file"; filename="%s"\r\n\r\n%s\r\n'
    body = parts % (b"one", b"1") + parts % (b"two", b"2") + b"--x--\r\n"
    headers["Content-Type"] = "multipart/form-data; boundary=x"
    assert len(gateway.request("POST", "/files", body, headers).json) == 2
    assert sandbox.run("cat one two")[1] == "12"
    # A file appears only when it is complete.
    assert gateway.request("POST", "/files", parts % (b"half", b"1"), headers).status == 400
    assert sandbox.run("test -e half")[0] == 1
    body = b'--x\r\nContent-Disposition: form-data; name="file"\r\n\r\n3\r\n--x--\r\n'
    assert gateway.request("POST", "/files?path=three", body, headers).json[0]["name"] == "three"


def write_files(sandbox: E2BSandbox, files: list[tuple[str, bytes]], **headers: str) -> Answer:
    part = b'--x\r\nContent-Disposition: form-data; name="file"; filename="%s"\r\n\r\n%s\r\n'
    body = b"".join(part % (name.encode(), data) for name, data in files) + b"--x--\r\n"
    headers |= {**sandbox.headers(), "Content-Type": "multipart/form-data; boundary=x"}
    return sandbox.gateway.request("POST", "/files", body, headers)


def test_thousands_of_files_are_written_in_one_request(sandbox: E2BSandbox) -> None:
    files = [(f"/many/{number % 7}/é {number}", b"%999d\n" % number) for number in range(2500)]
    written = write_files(sandbox, files, **{"X-Metadata-Kind": "a=b"})
    assert [each["path"] for each in written.json] == [name for name, _ in files]
    kinds = sandbox.run("find /many -printf '%y %m %u:%g\\n' | sort | uniq -c")[1]
    assert kinds.split() == ["8", "d", "755", "user:user", "2500", "f", "644", "user:user"]
    numbers = sandbox.run("cat /many/*/* | tr -d ' '")[1].split()
    assert sorted(map(int, numbers)) == list(range(2500))
    entry = sandbox.call("filesystem.Filesystem/Stat", path=files[1000][0]).json["entry"]
    assert entry["metadata"] == {"kind": "a=b"}


def test_many_files_treat_links_and_old_files_as_single_writes_do(sandbox: E2BSandbox) -> None:
    prepare = "mkdir -p old/real; cd old; ln -s real link; touch a tool; ln a twin; chmod 750 tool"
    assert sandbox.run(prepare)[0] == 0
    filler = [(f"old/new/{number}", b"") for number in range(20)]
    large = b"4" * MIB
    files = [("old/a", b"1"), ("old/tool", b"2"), ("old/link/b", b"3"), ("old/c", b"first")]
    files += [("old/c", large), ("old/d", large), ("old/d", b"first"), ("old/d", b"5")]
    assert write_files(sandbox, filler + files).status == 200
    assert sandbox.run("cd old; cat twin tool real/b d; wc -c <c")[1] == f"1235{MIB}\n"
    assert sandbox.run("stat -c '%a %U' old/tool")[1] == "750 user\n"
    for name in ("old/real", "old/new/more/" + "x" * 256, "old/nul\0"):
        refused = write_files(sandbox, [*filler, (name, b"")])
        assert refused.status == write_files(sandbox, [(name, b"")]).status != 200


def filler_in(directory: str) -> list[tuple[str, bytes]]:
    return [(f"{directory}/new/{number}", b"") for number in range(10)]


@pytest.mark.parametrize(
    "files",
    [
        [("link/a", b"1"), ("real/a", b"2")],
        [("real/a", b"1"), ("link/a", b"2"), ("real/a", b"3")],
        [("link/a", b"1"), ("real/a", b"2" * MIB)],
        [("dangling", b"1"), ("target", b"2")],
        [("old", b"1" * 200_000), ("twin", b"2")],
        [("shared/a", b"1"), ("shared/below/b", b"2")],
        [("x/" * 300 + "a", b"1")],
        [("a", b"1"), ("a/b", b"2")],
        [(f"{number}", b"%d" % number * (MIB // 4 - 1)) for number in range(9)],
    ],
    ids=["link", "repeat", "large", "dangling", "hard link", "setgid", "long", "conflict", "full"],
)
def test_one_request_leaves_the_same_files_as_one_for_each_file(
    sandbox: E2BSandbox, files: list[tuple[str, bytes]], tmp_path: Path
) -> None:
    single = f"{tmp_path.name}/single"
    batch = f"{tmp_path.name}/batch"
    prepare = "ln -s real link; ln -s target dangling; touch old; ln old twin; chmod g+s shared"
    for top in (single, batch):
        assert sandbox.run(f"mkdir -p {top}/real {top}/shared; cd {top}; {prepare}")[0] == 0

    def named(top: str) -> list[tuple[str, bytes]]:
        return [*filler_in(top), *((f"{top}/{name}", data) for name, data in files)]

    statuses = [write_files(sandbox, [file]).status for file in named(single)]
    assert write_files(sandbox, named(batch)).status == statuses[-1]
    describe = "{ find . -printf '%p %y %m %u:%g\\n'; find . -type f -exec md5sum {} +; } | sort"
    assert sandbox.run(f"cd {batch}; {describe}") == sandbox.run(f"cd {single}; {describe}")


#: As root, makes old files of each kind in directories of each kind, below the working directory.
_OLD_FILES = """
import os, pwd, struct
user = pwd.getpwnam("user")[2:4]
entries = [(1, 7, -1), (2, 7, user[0]), (4, 5, -1), (16, 7, -1), (32, 5, -1)]
acl = struct.pack("<I" + "HHi" * 5, 2, *(part for entry in entries for part in entry))

def make(path, owner, mode):
    if path.endswith("/"):
        os.mkdir(path)
    else:
        open(path, "w").write("old content")
        os.setxattr(path, "user.old", b"1")
    os.chown(path, *owner)
    os.chmod(path, mode)

for place, owner, mode in [
    ("own", user, 0o755), ("roots", (0, 0), 0o755), ("sticky", (0, 0), 0o1777),
    ("open", (0, 0), 0o777), ("setgid", (user[0], 7), 0o2755), ("group", (0, user[1]), 0o2775),
    ("fixed", user, 0o555), ("acl", (0, 0), 0o755), ("closed", (0, 0), 0o700),
    ("closed/own", user, 0o755),
]:
    make(f"{place}/", owner, mode)
    for name, owner, mode in [
        ("plain", user, 0o750), ("read-only", user, 0o444), ("first", user, 0o640),
        ("target", user, 0o600), ("acl", user, 0o644), ("writable", (7, 7), 0o666),
        ("others", (7, 7), 0o644), ("locked", user, 0o444), ("setuid", user, 0o4755),
    ]:
        make(f"{place}/{name}", owner, mode)
    os.link(f"{place}/first", f"{place}/second")
    os.link(f"{place}/locked", f"{place}/twin")
    os.symlink("target", f"{place}/link")
    os.symlink("others", f"{place}/foreign")
    os.symlink("missing/a", f"{place}/broken")
    os.setxattr(f"{place}/acl", "system.posix_acl_access", acl)
for kind in ("access", "default"):
    os.setxattr("acl", f"system.posix_acl_{kind}", acl)
os.symlink("own", "linked")
"""
_DESCRIBE_FILES = """
import os, pathlib
for path in sorted(pathlib.Path().rglob("*")):
    it = path.lstat()
    print(path, oct(it.st_mode), it.st_uid, it.st_gid, it.st_nlink, end=" ")
    if not path.is_symlink():
        print({name: os.getxattr(path, name) for name in sorted(os.listxattr(path))}, end=" ")
    print(path.is_file() and path.read_bytes())
"""


@pytest.mark.parametrize(
    ("user", "places"),
    [
        ("user", "own roots linked"),
        ("user", "sticky open setgid"),
        ("user", "group fixed acl closed/own"),
        ("root", "own setgid"),
        ("1000", "own open"),
    ],
)
def test_old_files_end_as_after_one_request_for_each(
    gateway_project: Project, sandbox: E2BSandbox, user: str, places: str, tmp_path: Path
) -> None:
    def run_as_root(top: str, program: str) -> list[str]:
        with Prism(gateway_project.api) as prism:
            argv = ["sh", "-c", 'mkdir -p "$0" && cd "$0" && python3 -c "$1"', top, program]
            return prism.connect(sandbox.id).exec(argv, user="root", check=True).stdout.splitlines()

    def write(top: str, names: list[str]) -> tuple[int, str]:
        credentials = base64.b64encode(f"{user}:".encode()).decode()
        headers = {"Authorization": f"Basic {credentials}", "X-Metadata-Kind": "new"}
        files = [(f"{top}/{name}", name.encode()) for name in names]
        answer = write_files(sandbox, files, **headers)
        return answer.status, "" if answer.status == 200 else answer.json["message"].replace(
            top, ""
        )

    single = f"/{tmp_path.name[-8:]}/single"  # messages shorten long paths
    batch = f"/{tmp_path.name[-8:]}/batch"
    run_as_root(single, _OLD_FILES)
    run_as_root(batch, _OLD_FILES)
    kinds = "new plain read-only first second link acl setuid writable others deep/er/new locked"
    kinds += " foreign broken"
    names = ["start"]  # the first file of a request is never in a batch
    assert write(single, names)[0] == 200
    for name in (f"{place}/{kind}" for place in places.split() for kind in kinds.split()):
        names.append(name)
        if (result := write(single, [name]))[0] != 200:
            assert name in result[1]
            assert write(batch, [*names, "own/never"]) == result
            del names[1:]
    assert write(batch, names)[0] == 200
    assert run_as_root(batch, _DESCRIBE_FILES) == run_as_root(single, _DESCRIBE_FILES)


def test_files_of_the_kernel_have_a_limit(gateway: GatewayClient, sandbox: E2BSandbox) -> None:
    # The file is empty if its process starts another program while it is open.
    started = "until grep -q sleep /proc/$!/comm; do sleep .01; done"
    _, pid = sandbox.run(f"sleep 300 >/dev/null 2>&1 & {started}; echo $!")

    def read(path: str) -> int:
        return gateway.request("GET", f"/files?path={path}", headers=sandbox.headers()).status

    assert read("/proc/uptime") == 200
    assert read(f"/proc/{pid.strip()}/pagemap") == 413  # hundreds of gigabytes
    assert read("/proc/1/environ") == 400
    made = sandbox.call("filesystem.Filesystem/MakeDir", path="/proc/1/root/tmp/a")
    assert made.status == 400
    assert made.json["code"] == "failed_precondition"


@needs.root
def test_concurrent_writes_to_a_volume_are_not_mixed(gateway: GatewayClient) -> None:
    volume = gateway.api("POST", "/volumes", {"name": "contested"}).json
    contents = f"/e2b/volumecontent/{volume['volumeID']}"
    headers = {"Authorization": f"Bearer {volume['token']}"}
    users = range(1, 7)

    def write(user: int, query: str) -> int:
        path = f"{contents}/file?path=/new/a&uid={user}&{query}"
        written = gateway.request("PUT", path, b"x" * user, headers)
        if written.status == 201:
            assert written.json["size"] == written.json["uid"] == user
        return written.status

    missing = gateway.request("PUT", f"{contents}/file?path=/new/a", b"", headers)
    assert missing.status == 404
    assert b"upload" not in missing.body
    assert gateway.request("POST", f"{contents}/dir?path=/new", headers=headers).status == 201
    for query, expected in (("mode=384", [201] + [409] * 5), ("force=true", [201] * 6)):
        with ThreadPoolExecutor(len(users)) as pool:
            assert sorted(pool.map(write, users, [query] * len(users))) == expected
        [file] = gateway.request("GET", f"{contents}/dir?path=/new", headers=headers).json
        assert file["size"] == file["uid"]
        assert file["mode"] == 0o600
    plain = gateway.request("PUT", f"{contents}/file?path=/new/a&force=true", b"", headers).json
    assert plain == gateway.request("GET", f"{contents}/path?path=/new/a", headers=headers).json
    path = f"/volumes/{volume['volumeID']}"
    wait_for("the volume is free", lambda: gateway.api("DELETE", path).status == 204)


@needs.root
def test_files_of_a_volume_are_there_without_a_sandbox(gateway: GatewayClient) -> None:
    volume = gateway.api("POST", "/volumes", {"name": "notes"}).json
    contents = f"/e2b/volumecontent/{volume['volumeID']}"
    headers = {"Authorization": f"Bearer {volume['token']}"}
    written = gateway.request("PUT", f"{contents}/file?path=a.txt&uid=7&mode=384", b"hi", headers)
    assert written.status == 201, written.body
    assert written.json["path"] == "/a.txt"
    assert written.json["uid"] == 7
    assert written.json["mode"] == 0o600
    sandbox = gateway.create(volumeMounts=[{"name": "notes", "path": "/mnt/notes"}])
    found = sandbox.run("echo new > /mnt/notes/b.txt; ls /mnt/notes")
    assert found == (0, "a.txt\nb.txt\n")
    read = gateway.request("GET", f"{contents}/file?path=/b.txt", headers=headers)
    assert read.body == b"new\n"
    listed = gateway.request("GET", f"{contents}/dir?path=/", headers=headers).json
    assert [each["name"] for each in listed] == ["a.txt", "b.txt"]
    wrong_token = {"Authorization": "Bearer x"}
    assert gateway.request("GET", f"{contents}/dir?path=/", headers=wrong_token).status == 401
    assert gateway.api("DELETE", f"/sandboxes/{sandbox.id}").status == 204
    path = f"/volumes/{volume['volumeID']}"
    wait_for("the volume is free", lambda: gateway.api("DELETE", path).status == 204)
    assert gateway.api("GET", path).status == 404


def test_a_token_opens_only_its_own_sandbox(gateway: GatewayClient, sandbox: E2BSandbox) -> None:
    other = gateway.create()
    for token in (sandbox.token, ""):
        thief = E2BSandbox(gateway, other.id, token)
        assert thief.call("process.Process/List").status == 401
        assert gateway.request("GET", "/files?path=x", headers=thief.headers()).status == 401
    assert gateway.request("GET", "/e2b/sandboxes").status == 401


def test_a_signed_url_needs_no_token(gateway: GatewayClient, sandbox: E2BSandbox) -> None:
    sandbox.run("echo content > a.txt")
    text = f"a.txt:read::{sandbox.token}"
    digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
    query = urllib.parse.urlencode({"path": "a.txt", "signature": f"v1_{digest}"})
    assert gateway.request("GET", f"/files?{query}").body == b"content\n"
    assert gateway.request("GET", f"/files?{query}&username=root").status == 401
    # The signature does not cover headers, so they cannot choose the home directory of root.
    as_root = {"Authorization": f"Basic {base64.b64encode(b'root:').decode()}"}
    assert gateway.request("GET", f"/files?{query}", headers=as_root).body == b"content\n"


def test_code_keeps_its_variables(gateway: GatewayClient) -> None:
    sandbox = gateway.create(templateID="code-interpreter-v1")
    # With this template, the interpreter runs before its first request.
    assert sandbox.run("curl -sf 127.0.0.1:49999/health")[0] == 0

    def run(code: str) -> list[dict[str, Any]]:
        answer = gateway.request("POST", "/execute", {"code": code}, sandbox.headers(49999))
        return [json.loads(line) for line in answer.body.splitlines() if b"keepalive" not in line]

    assert run("x = 6")[-1] == {"type": "number_of_executions", "execution_count": 1}
    *events, last = run("print(x)\nx * 7")
    assert {each["type"]: each["text"] for each in events} == {"stdout": "6\n", "result": "42"}
    assert last["type"] == "number_of_executions"
    assert run("1 / 0")[0]["name"] == "ZeroDivisionError"
    run("import os; os.mkdir('out'); open('out/a', 'w').close()")
    assert sandbox.run("echo 1 >>out/a && rm -r out")[0] == 0

    assert gateway.api("POST", f"/sandboxes/{sandbox.id}/pause", {"memory": False}).status == 204
    assert gateway.api("POST", f"/sandboxes/{sandbox.id}/connect", {}).status == 201
    assert "variables, imports and functions of earlier cells are lost" in run("x")[0]["text"]

    # The URL of a port contains the id. It must not be enough to run code.
    known = {"Host": f"49999-{sandbox.id}.localhost"}
    for path in ("/execute", "/contexts/../execute", "//execute"):
        answer = gateway.request("POST", path, {"code": "1"}, known)
        assert answer.status in (401, 404), path


def test_release_1_runs_code_without_a_token(gateway: GatewayClient) -> None:
    key = {"X-API-Key": "e2b_00", "User-Agent": "e2b-js-sdk/1.13.2"}
    for fields, status in (({}, 200), ({"secure": True}, 401)):
        made = gateway.request("POST", "/e2b/sandboxes", {"templateID": "base", **fields}, key)
        host = {"Host": f"49999-{made.json['sandboxID']}.localhost"}
        answer = gateway.request("POST", "/execute", {"code": "6 * 7"}, host)
        assert answer.status == status
        host = {"Host": f"49983-{made.json['sandboxID']}.localhost"}
        assert gateway.request("GET", "/files?path=/etc/passwd", headers=host).status == 401


def test_ports_of_a_private_sandbox_need_a_token(gateway: GatewayClient) -> None:
    network = {"allowPublicTraffic": False, "maskRequestHost": "own.example.org:${PORT}"}
    sandbox = gateway.create(network=network)
    described = gateway.api("GET", f"/sandboxes/{sandbox.id}").json["network"]
    assert described == {"allowOut": [], "denyOut": ["0.0.0.0/0"], **network}
    connected = gateway.api("POST", f"/v2/sandboxes/{sandbox.id}/connect", {}).json
    headers = sandbox.headers(8000)
    assert gateway.request("GET", "/", headers=headers).status == 403
    headers["E2B-Traffic-Access-Token"] = connected["trafficAccessToken"]
    assert gateway.request("GET", "/", headers=headers).status == 502
    serve(sandbox, "page_server.py", 8000)
    assert gateway.request("GET", "/", headers=headers).json["host"] == "own.example.org:8000"


def test_changes_of_a_directory_are_fetched(sandbox: E2BSandbox) -> None:
    made = sandbox.call("filesystem.Filesystem/CreateWatcher", path="/tmp").json
    sandbox.run("touch /tmp/new.txt")
    events: list[dict[str, str]] = []
    while not events:
        events = sandbox.call("filesystem.Filesystem/GetWatcherEvents", **made).json["events"]
    assert events[0] == {"name": "new.txt", "type": "EVENT_TYPE_CREATE"}
    assert sandbox.call("filesystem.Filesystem/RemoveWatcher", **made).status == 200
    assert sandbox.call("filesystem.Filesystem/GetWatcherEvents", **made).status == 404


def test_files_have_metadata(gateway: GatewayClient, sandbox: E2BSandbox) -> None:
    headers = {**sandbox.headers(), "X-Metadata-Author": "mish"}
    [written] = gateway.request("POST", "/files?path=a.txt", b"1", headers).json
    assert written["metadata"] == {"author": "mish"}
    sandbox.call("filesystem.Filesystem/Move", source="a.txt", destination="dir/b.txt")
    listed = sandbox.call("filesystem.Filesystem/ListDir", path="dir").json["entries"]
    assert [each["metadata"] for each in listed] == [{"author": "mish"}]
    gateway.request("POST", "/files?path=dir/b.txt", b"2", sandbox.headers())
    replaced = sandbox.call("filesystem.Filesystem/Stat", path="dir/b.txt").json["entry"]
    assert "metadata" not in replaced


def test_input_reaches_a_command_that_another_request_has_started(gateway: GatewayClient) -> None:
    sandbox = gateway.create()
    data = base64.b64encode(b"typed").decode()
    with ThreadPoolExecutor() as threads:
        start = threads.submit(sandbox.stream, "process.Process/Start", process={"cmd": "/bin/cat"})
        [cat] = wait_for("cat", lambda: sandbox.call("process.Process/List").json["processes"])
        selector = {"pid": cat["pid"]}
        sandbox.call("process.Process/SendInput", process=selector, input={"stdin": data})
        assert sandbox.call("process.Process/CloseStdin", process=selector).status == 200
    assert {"event": {"data": {"stdout": data}}} in start.result()
    assert sandbox.call("process.Process/CloseStdin", process=selector).status == 404


def test_requests_and_websockets_reach_a_port(gateway: GatewayClient, sandbox: E2BSandbox) -> None:
    serve(sandbox, "echo_server.py", 8000)
    for headers in ({"Host": f"8000-{sandbox.id}.localhost"}, sandbox.headers(8000)):
        assert gateway.request("GET", "/", headers=headers).status == 200
    closed = gateway.request("GET", "/", headers=sandbox.headers(8001))
    assert closed.status == 502
    assert "port is not open" in closed.json["message"]
    assert gateway.request("GET", "/", headers={"Host": "8000-web.localhost"}).status == 401
    with SocketClient(gateway.address, "/chat?x=1", sandbox.headers(8000)) as chat:
        for text in ("hello", "world"):
            chat.send({"text": text})
            assert chat.receive() == ["/chat?x=1", {"text": text}]


def test_large_json_does_not_stop_the_gateway(gateway: GatewayClient, sandbox: E2BSandbox) -> None:
    headers = {**sandbox.headers(), "Content-Type": "application/json"}
    with watched(gateway):
        for answer in (
            gateway.request("POST", "/process.Process/SendInput", many_lists(12 * MIB), headers),
            gateway.request("POST", "/v1/sandboxes", many_lists(4 * MIB - 100)),
        ):
            assert answer.status == 400
            assert b"values" in answer.body


def test_endless_requests_cannot_take_the_memory_of_the_gateway(
    gateway: GatewayClient, sandbox: E2BSandbox
) -> None:
    headers = sandbox.headers() | {"Content-Type": "application/json"}
    headers["Content-Length"] = str(16 * MIB)
    with watched(gateway, memory_mib=400), ExitStack() as stack:
        for _ in range(40):
            connection = stack.enter_context(
                closing(http.client.HTTPConnection(gateway.address, timeout=30))
            )
            with suppress(OSError):  # the gateway has refused it
                connection.request("POST", "/process.Process/SendInput", bytes(15 * MIB), headers)
