"""`prismctl cp`."""

import io
import json
import os
import signal
import stat
import tarfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_client import ClientError
from prism_client.aio.building.context import Context
from prism_client.compose.model import ComposeError
from prism_client.compose.reader import parse_project, read_project
from prism_contract import errors
from prism_formats.archive import local, portable
from prism_formats.archive.entry import END, Entry, Kind, encode
from tests import needs
from tests.cli.runners import Run, Spawn
from tests.rigs.fakes.prism import FakePrism
from tests.rigs.file_trees import shape

CUT = 3_000_000


@pytest.fixture
def local_dir(tmp_path: Path) -> Path:
    made = tmp_path / "here"
    made.mkdir()
    return made


@pytest.fixture
def workspace(fake: FakePrism) -> Path:
    return fake.inside("/workspace")


def make_tree(root: Path) -> None:
    (root / "a" / "b").mkdir(parents=True)
    (root / "a" / "one").write_bytes(b"one")
    (root / "a" / "b" / "run").write_bytes(b"#!/bin/sh\n")
    (root / "a" / "b" / "run").chmod(0o750)
    (root / "a" / "b").chmod(0o711)
    (root / "empty").write_bytes(b"")
    (root / "link").symlink_to("a/one")
    os.utime(root / "a" / "one", (1_500_000_000, 1_500_000_000))


# ── Source and destination ───────────────────────────────────────────────────────────────────────


def test_one_location_must_be_in_a_sandbox(inline: Run) -> None:
    for ends in (
        ("./a:b", "/a:b"),
        ("-", "b"),
        ("", "a:x"),
        ("a", "web:b", "c"),
        ("a", "-", "web:"),
    ):
        inline("cp", *ends, status=2)


def test_a_copy_to_this_machine_has_a_limit(inline: Run, workspace: Path, local_dir: Path) -> None:
    size = 2**30 + 1
    (workspace / "huge").touch()
    os.truncate(workspace / "huge", size)
    result = inline("cp", "web:huge", str(local_dir), status=1)
    assert b"raise --limit" in result.stderr
    assert not any(local_dir.iterdir())
    inline("cp", "--limit", "2Gi", "web:huge", str(local_dir))
    assert (local_dir / "huge").stat().st_size == size


def test_a_directory_is_unchanged_after_a_copy_in_any_direction(
    inline: Run, fake: FakePrism, local_dir: Path
) -> None:
    make_tree(local_dir / "tree")
    result = inline("cp", str(local_dir / "tree"), "web:", "-o", "json")
    assert result.stderr == b""
    assert json.loads(result.stdout) == {"files": 4, "bytes": 13, "failed": 0}
    assert shape(fake.inside("/workspace/tree")) == shape(local_dir / "tree")
    inline("cp", "web:tree", str(local_dir / "back"))
    assert shape(local_dir / "back") == shape(local_dir / "tree", marked=True)
    inline("cp", "web:tree", "other:copy")
    assert shape(fake.inside("copy")) == shape(local_dir / "tree")
    assert fake.requests("WriteArchive")[-1].sandbox == "other"


def test_a_directory_is_copied_into_an_existing_one_or_gets_the_new_name(
    inline: Run, workspace: Path, local_dir: Path
) -> None:
    make_tree(local_dir / "tree")
    for target in ("web:new", "web:", "web:new", "web:new/."):
        inline("cp", str(local_dir / "tree"), target)
    inline("cp", f"{local_dir}/tree/.", "web:tree")
    assert sorted(os.listdir(workspace)) == ["new", "tree"]
    assert sorted(os.listdir(workspace / "new")) == ["a", "empty", "link", "tree"]
    assert sorted(os.listdir(workspace / "tree")) == ["a", "empty", "link"]

    for source, target in (("tree", "back"), ("tree", "back"), ("tree/.", "back/.")):
        inline("cp", f"web:{source}", f"{local_dir}/{target}")
    assert sorted(os.listdir(local_dir / "back")) == ["a", "empty", "link", "tree"]


def test_several_sources_are_copied_into_a_directory(
    inline: Run, workspace: Path, local_dir: Path
) -> None:
    make_tree(local_dir / "tree")
    (local_dir / "file").write_bytes(b"1")
    sources = [str(local_dir / name) for name in ("tree", "nosuch", "file")]
    refused = inline("cp", *sources, "web:new", status=1)
    assert refused.stderr == b"prismctl: web:new: no such directory; several files need one\n"
    result = inline("cp", *sources, "web:", status=1)
    assert result.stderr.count(b"\n") == 1
    assert f"{sources[1]}: No such file".encode() in result.stderr
    assert sorted(one.name for one in workspace.iterdir()) == ["file", "tree"]
    (local_dir / "back").mkdir()
    inline("cp", "web:tree", "web:file", str(local_dir / "back"))
    assert shape(local_dir / "back" / "tree") == shape(local_dir / "tree", marked=True)


def test_archives_come_from_stdin_and_go_to_stdout(
    cli: Run, workspace: Path, local_dir: Path
) -> None:
    make_tree(workspace / "tree")
    data = cli("cp", "web:tree", "-").stdout
    assert cli("-o", "json", "cp", "web:tree", "-").stdout == data
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        assert {"tree", "tree/a/b/run", "tree/link"} < set(archive.getnames())
    (workspace / "new").mkdir()
    cli("cp", "-", "web:new", stdin=data)
    assert shape(workspace / "new" / "tree") == shape(workspace / "tree")
    result = cli("cp", "-", "web:new", stdin=data[:3000], status=1)
    assert b"standard input: the archive is incomplete" in result.stderr


@pytest.mark.parametrize(
    ("source", "target", "words"),
    [
        ("{local_dir}/none", "web:", "{local_dir}/none: No such file or directory"),
        ("{local_dir}/fifo", "web:", "not a regular file or a directory"),
        ("{local_dir}/file", "web:none/", "no such directory"),
        ("{local_dir}/file", "web:none/x", "its parent directory does not exist"),
        ("{local_dir}/dir", "web:file", "is a file, but the source is a directory"),
        ("-", "web:file", "web:file is not a directory; - is a tar archive"),
        ("web:none", "{local_dir}", "web:none: no such file"),
        ("web:dir", "{local_dir}/file", "is a file, but the source is a directory"),
        ("web:dir", "{local_dir}/file/", "is a file, but the source is a directory"),
        ("web:dir", "{local_dir}/file/.", "is a file, but the source is a directory"),
        ("web:file", "{local_dir}/fifo", "a pipe, a socket or a device has this name already"),
        ("web:loop", "{local_dir}", "ymbolic links"),
    ],
)
def test_an_impossible_copy_is_one_error_and_changes_nothing(
    inline: Run, workspace: Path, local_dir: Path, source: str, target: str, words: str
) -> None:
    for root in (local_dir, workspace):
        (root / "dir").mkdir()
        (root / "file").write_bytes(b"kept")
    os.mkfifo(local_dir / "fifo")
    (workspace / "loop").symlink_to("loop")
    before = shape_names(local_dir), shape_names(workspace)
    result = inline(
        "cp", source.format(local_dir=local_dir), target.format(local_dir=local_dir), status=1
    )
    assert words.format(local_dir=local_dir) in result.stderr.decode()
    assert result.stderr.count(b"\n") == 1
    assert (shape_names(local_dir), shape_names(workspace)) == before


def shape_names(root: Path) -> list[str]:
    return sorted(str(one) for one in root.rglob("*"))


def test_links_in_the_arguments_are_followed(inline: Run, workspace: Path, local_dir: Path) -> None:
    make_tree(local_dir / "tree")
    (local_dir / "to-tree").symlink_to("tree")
    (workspace / "real").mkdir()
    (workspace / "to-real").symlink_to("/workspace/real")  # in the sandbox, not on this machine
    inline("cp", str(local_dir / "to-tree"), "web:to-real")
    assert (workspace / "real" / "to-tree" / "a" / "one").read_bytes() == b"one"
    (workspace / "x").symlink_to("real/to-tree/a/one")
    (local_dir / "old").write_bytes(b"old")
    (local_dir / "to-old").symlink_to("old")
    inline("cp", "web:x", str(local_dir / "to-old"))
    assert (local_dir / "to-old").is_symlink()
    assert (local_dir / "old").read_bytes() == b"one"


# ── A hostile sandbox ────────────────────────────────────────────────────────────────────────────


def test_files_from_a_hostile_sandbox_do_not_leave_the_destination(
    inline: Run, fake: FakePrism, local_dir: Path
) -> None:
    def entry(path: bytes, kind: Kind, target: bytes = b"") -> bytes:
        return encode(Entry(path, kind, 0o6777, target=target))

    fake.hostile = b"".join(
        [
            entry(b"tree", Kind.DIRECTORY),
            entry(b"tree/good", Kind.FILE),
            entry(b"../escaped", Kind.FILE),
            entry(b".bashrc", Kind.FILE),
            entry(b"tree/bad\x1b[2Jname/..", Kind.FILE),
            entry(b"tree/link", Kind.SYMLINK, b"../.."),
            entry(b"tree/link/escaped", Kind.FILE),
            END,
        ]
    )
    result = inline("cp", "web:tree", str(local_dir), status=1)
    assert b"\x1b" not in result.stderr
    assert len(result.stderr.splitlines()) == 4
    names = ("tree", "tree/good", "tree/link")
    assert shape_names(local_dir) == [str(local_dir / name) for name in names]
    assert stat.S_IMODE((local_dir / "tree/good").stat().st_mode) == 0o777  # no set-uid bit


@pytest.fixture
def project(local_dir: Path) -> Path:
    """An empty directory beside the file `private/key`."""
    (local_dir / "private").mkdir()
    (local_dir / "private/key").write_text("KEY=secret")
    (local_dir / "project").mkdir()
    return local_dir / "project"


@pytest.mark.parametrize("is_portable", [False, True])
def test_later_copies_follow_no_link_of_a_sandbox(
    inline: Run, workspace: Path, project: Path, monkeypatch: pytest.MonkeyPatch, is_portable: bool
) -> None:
    if is_portable:
        monkeypatch.setattr(local, "open_unpacker", portable.open_unpacker)
    for link in (workspace / "out", workspace / "own", project / "own"):
        link.symlink_to("../private")
    (workspace / "result").symlink_to("../private/key")
    (workspace / "file").write_text("hostile")
    (project / "latest").symlink_to("out")
    inline("cp", "web:.", str(project))
    assert os.readlink(project / "out") == "../private"
    for path in ("out", "out/.", "out/key", "result", "latest/key"):
        for ends in (("web:file", f"{project}/{path}"), (f"{project}/{path}", "web:stolen")):
            assert b"that a sandbox has made" in inline("cp", *ends, status=1).stderr
    assert [each.read_text() for each in (project / "out").iterdir()] == ["KEY=secret"]
    assert not (workspace / "stolen").exists()
    inline("cp", f"{project}/own/key", "web:a")
    os.utime(project / "out", follow_symlinks=False)
    inline("cp", f"{project}/out/key", "web:b")


def test_a_hard_link_does_not_move_a_link_of_the_user(
    inline: Run, fake: FakePrism, project: Path
) -> None:
    (project / "a").mkdir()
    (project / "a/up").symlink_to("..")
    entries = Entry(b".", Kind.DIRECTORY), Entry(b"out", Kind.HARD_LINK, target=b"a/up")
    fake.hostile = b"".join(map(encode, entries)) + END
    inline("cp", "web:.", str(project))
    assert (
        b"that a sandbox has made"
        in inline("cp", f"{project}/out/private", "web:a", status=1).stderr
    )


def test_builds_follow_no_link_of_a_sandbox(inline: Run, workspace: Path, project: Path) -> None:
    (workspace / "out").symlink_to("../private")
    for name in ("Dockerfile", ".dockerignore"):
        (workspace / name).symlink_to("../private/key")
    inline("cp", "web:.", str(project))
    assert (
        b"Dockerfile' is a symbolic"
        in inline("image", "build", "-t", "a", str(project), status=2).stderr
    )
    for root in (project, project / "out"):
        with pytest.raises(ClientError, match="that a sandbox has made"):
            Context(root, project / "other")


@pytest.mark.parametrize(("link", "target"), [(".env", "../private/key"), ("out", ".")])
def test_compose_files_follow_no_link_of_a_sandbox(
    inline: Run, workspace: Path, project: Path, link: str, target: str
) -> None:
    (workspace / link).symlink_to(target)
    (project / "compose.yaml").write_text("services: {a: {image: b, volumes: ['./out:/o']}}")
    inline("cp", "web:.", str(project))
    with pytest.raises(ComposeError, match="that a sandbox has made"):
        read_project(project)
    with pytest.raises(ComposeError, match="that a sandbox has made"):
        parse_project(["services: {a: {build: .}}"], project / link, {})


@pytest.mark.parametrize(
    "command",
    [
        "image build -t a --secret id=a,src={0}/out/key {0}",
        "image import {0}/out/key a",
        "image login --file {0}/out/key",
        "history export web --format jsonl {0}/out/new",
        "image export a {0}/out/key",
        "recording import {0}/out/key a",
        "recording export a {0}/out/key",
        "backup {0}/out/key",
        "secret create a --file {0}/out/key",
        "create -f {0}/out/key",
    ],
)
def test_file_arguments_follow_no_link_of_a_sandbox(
    inline: Run, workspace: Path, project: Path, command: str
) -> None:
    (workspace / "out").symlink_to("../private")
    inline("cp", "web:.", str(project))
    done = inline(*(word.format(project) for word in command.split()), status=2)
    assert (project / "out/key").read_text() == "KEY=secret"
    assert b"that a sandbox has made" in done.stderr


# ── Errors ───────────────────────────────────────────────────────────────────────────────────────


def test_each_error_is_listed_and_the_other_files_are_copied(
    inline: Run, workspace: Path, local_dir: Path
) -> None:
    make_tree(local_dir / "tree")
    os.mkfifo(local_dir / "tree" / "fifo")
    Path(os.fsdecode(bytes(local_dir) + b"/tree/odd\xff")).write_bytes(b"x")
    (workspace / "tree" / "a" / "one").mkdir(parents=True)
    result = inline("cp", str(local_dir / "tree"), "web:", status=1)
    assert sorted(result.stderr.decode().splitlines()) == [
        f"prismctl: warning: {local_dir}/tree/fifo: skipped: it is a pipe or a device",
        "prismctl: web:./tree/a/one: a directory has this name already",
    ]
    assert (workspace / "tree" / "a" / "b" / "run").exists()
    assert os.path.exists(bytes(workspace) + b"/tree/odd\xff")


def test_a_transfer_that_fails_or_stalls_keeps_the_old_file(
    inline: Run, fake: FakePrism, workspace: Path, local_dir: Path, slack: int
) -> None:
    for root in (local_dir, workspace):
        (root / "big").write_bytes(bytes(CUT))
        (root / "old").write_bytes(b"old")
    full = errors.DiskFullError("no space is left in the sandbox")
    fake.file_breaks.append((CUT // 2, full))
    result = inline("cp", str(local_dir / "big"), "web:old", status=1)
    assert b"no space is left" in result.stderr
    assert (workspace / "old").read_bytes() == b"old"
    fake.file_breaks.append((CUT // 2, errors.NotServedError("reading")))
    inline("cp", "web:big", str(local_dir / "old"), status=1)
    assert (local_dir / "old").read_bytes() == b"old"
    assert sorted(one.name for one in local_dir.iterdir()) == ["big", "old"]
    fake.writes_stall = True
    result = inline(
        "cp", str(local_dir / "big"), "web:old", "--request-timeout", f"{slack}s", status=1
    )
    assert (
        f"transferred for {slack} s; wait longer with --request-timeout" in result.stderr.decode()
    )
    assert fake.write_cancelled.wait(20)
    assert (workspace / "old").read_bytes() == b"old"


def test_a_signal_stops_a_copy_without_a_partial_file(
    spawn: Spawn, fake: FakePrism, workspace: Path, local_dir: Path
) -> None:
    (local_dir / "big").write_bytes(bytes(CUT))
    fake.writes_stall = True
    process = spawn("cp", str(local_dir / "big"), "web:big")
    fake.wait_for_call("WriteArchive")
    process.send_signal(signal.SIGTERM)
    assert process.wait(20) == 143
    assert fake.write_cancelled.wait(20)
    assert not (workspace / "big").exists()
    # On a busy machine the copy takes seconds, and then lines with its progress appear.
    lines = process.stderr.read().splitlines()
    assert [line for line in lines if not line.startswith(b"copying ")] == []


@needs.agent_rights
def test_a_download_can_keep_the_owners(inline: Run, fake: FakePrism, tmp_path: Path) -> None:
    fake.put("web")
    fake.inside("owned").touch()
    os.chown(fake.inside("owned"), 7, 8)
    inline("cp", "-a", "web:owned", str(copy := tmp_path / "copy"))
    assert copy.stat().st_uid == 7
    assert copy.stat().st_gid == 8


def test_an_archive_can_come_from_non_blocking_input(
    inline: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = os.read
    stdin = Mock(side_effect=[BlockingIOError(), END, b""])
    monkeypatch.setattr(os, "read", lambda file, size: read(file, size) if file else stdin())
    monkeypatch.setattr("select.select", Mock())
    inline("cp", "-", "web:")
