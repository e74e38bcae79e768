"""`prismctl image`, and sandboxes with images."""

import json
import re
from pathlib import Path

import pytest
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.views import facts
from prism_common.errors import NotFoundError
from tests.cli.conftest import Run, StartTerminal
from tests.cli.fake_images import image
from tests.cli.fake_prism import FakePrism

PYTHON = "docker.io/library/python:3.12"
BROKEN = image_pb2.NodeFailure(
    node_name="agent-2", code=14, reason="REGISTRY_UNREACHABLE", message="no answer: try again"
)


def test_ls_shows_short_names_and_nodes_that_did_not_answer(inline: Run, fake: FakePrism) -> None:
    fake.images.images = [image(PYTHON, "ghcr.io/a/b:1", nodes=("a", "b"))]
    result = inline("image", "ls")
    titles, line = result.stdout.decode().splitlines()
    assert titles.split() == ["IMAGE", "DIGEST", "SIZE", "NODES", "LAST", "USED"]
    assert line.startswith("python:3.12, ghcr.io/a/b:1  abababababab  3Mi   a, b ")
    fake.images.failures = [BROKEN]
    result = inline("image", "ls", "-o", "name")
    assert (result.returncode, result.stdout) == (1, b"python:3.12\n")
    assert b"prismctl: node agent-2: no answer: try again\n" in result.stderr


def test_pull_shows_its_progress_the_reference_and_the_nodes_that_failed(
    fake: FakePrism, start_terminal: StartTerminal
) -> None:
    fake.images.pull = [
        image_pb2.PullImageResponse(node_name="agent-1", done_bytes=1 << 20, total_bytes=2 << 20),
        image_pb2.PullImageResponse(node_name="agent-1", image=image(PYTHON)),
        image_pb2.PullImageResponse(node_name="agent-2", failure=BROKEN),
    ]
    session = start_terminal("image", "pull", "python", "--all-nodes")
    for text in ("pulling python", PYTHON, "prismctl: node agent-2: no answer: try again"):
        session.wait_for_output(text.encode())
    assert session.wait_for_exit() == 1
    assert fake.requests("PullImage")[0].all_nodes


def test_missing_image_is_explained(inline: Run, fake: FakePrism) -> None:
    fake.fail("GetImage", NotFoundError("image x is on no node", field="image"))
    assert (
        b"image x is on no node; see what exists: prismctl image ls"
        in inline("image", "info", "x").stderr
    )
    fake.fail("PullImage", NotFoundError("image x: the registry does not have it: check the name"))
    result = inline("image", "pull", "x")
    assert result.stderr == b"prismctl: image x: the registry does not have it: check the name\n"


def test_info_shows_how_the_image_runs(inline: Run, fake: FakePrism) -> None:
    found = image(PYTHON)
    found.config.entrypoint[:] = ["python3"]
    found.config.command[:] = ["-m", "a b"]
    fake.images.images = [found]
    output = inline("image", "info", "python").stdout.decode()
    assert "Command:           python3 -m 'a b'\n" in output
    assert (
        json.loads(inline("image", "info", "python", "-o", "json").stdout)["size_bytes"] == 3 << 20
    )


def test_rm_removes_several_images(inline: Run, fake: FakePrism) -> None:
    assert inline("image", "rm", "a", "b", "--node", "n").stdout == b"a\nb\n"
    assert [(each.image, each.node) for each in fake.requests("RemoveImage")] == [
        ("a", "n"), ("b", "n"),
    ]  # fmt: skip


def test_import_sends_a_file_or_standard_input(cli: Run, fake: FakePrism, tmp_path: Path) -> None:
    fake.images.images = [image(PYTHON)]
    archive = tmp_path / "image.tar"
    archive.write_bytes(bytes(range(256)) * 10_000)
    assert cli("image", "import", str(archive), "--name", "a").stdout == b"python:3.12\n"
    assert cli("image", "import", "-", stdin=b"data").stdout == b"python:3.12\n"
    assert fake.images.archives == [archive.read_bytes(), b"data"]
    assert [each.image for each in fake.requests("ImportImage")] == ["a", ""]
    assert cli("image", "import", "--rootfs", str(archive), "b").stdout == b"python:3.12\n"
    last = fake.requests("ImportImage")[-1]
    assert (last.image, last.rootfs) == ("b", True)
    assert b"needs a name" in cli("image", "import", "--rootfs", str(archive)).stderr
    result = cli("image", "import", str(tmp_path / "missing"))
    assert (result.returncode, b"No such file" in result.stderr) == (2, True)


def test_export_writes_a_complete_file_or_nothing(
    cli: Run, fake: FakePrism, tmp_path: Path
) -> None:
    fake.images.archives = [b"one", b"two"]
    target = tmp_path / "image.tar"
    assert cli("image", "export", "a:1", str(target)).returncode == 0
    assert target.read_bytes() == b"onetwo"
    assert cli("image", "export", "a:1", "-").stdout == b"onetwo"
    fake.fail("ExportImage", NotFoundError("image a:1 is on no node"))
    assert cli("image", "export", "a:1", str(tmp_path / "other")).returncode == 1
    assert [path.name for path in tmp_path.iterdir()] == ["image.tar"]


def test_commit_and_push(inline: Run, fake: FakePrism) -> None:
    fake.images.images = [image("docker.io/library/web:2")]
    result = inline("sandbox", "commit", "web", "web:2", "--change", "USER a", "-c", "ENV A=b c")
    assert result.stdout == b"web:2\n"
    (request,) = fake.requests("CommitSandbox")
    assert (request.sandbox, request.image) == ("web", "web:2")
    assert list(request.changes) == ["USER a", "ENV A=b c"]
    assert inline("image", "push", "web:2", "example.org/web:2").stdout == b"example.org/web:2\n"


# ── Sandboxes ────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("arguments", "wanted"),
    [
        ((), None),
        (("--start-command",), []),
        (("--", "-m", "http.server"), ["-m", "http.server"]),
    ],
)
def test_create_starts_the_command_of_the_image(
    inline: Run, fake: FakePrism, arguments: tuple[str, ...], wanted: list[str] | None
) -> None:
    inline("sandbox", "create", "web", "--image", "python", *arguments)
    (request,) = fake.requests("CreateSandbox")
    assert request.spec.HasField("main_process") == (wanted is not None)
    assert list(request.spec.main_process.args) == (wanted or [])


def test_spec_file_has_the_command_of_the_image(inline: Run, fake: FakePrism) -> None:
    text = b"""
- name: a
  image: python
  args: [-m, http.server]
- name: b
  image: nginx
  start_command: true
"""
    assert inline("sandbox", "create", "-f", "-", stdin=text).returncode == 0
    first, second = (each.spec.main_process for each in fake.requests("CreateSandbox"))
    assert (list(first.args), list(second.args)) == (["-m", "http.server"], [])
    result = inline("sandbox", "create", "-f", "-", "--", "x", stdin=text)
    assert b"ARG" in result.stderr


def test_create_shows_the_pull_and_waits_as_long_as_it_progresses(
    fake: FakePrism,
    start_terminal: StartTerminal,
    slack: int,
) -> None:
    fake.states_after_create = []
    session = start_terminal("--timeout", str(slack), "create", "py", "--image", "python")
    fake.wait_for_call("WatchSandboxes")
    done = 0
    while len(fake.requests("WatchSandboxes")) < 2:  # each one ends after the time limit
        done += 1
        message = f"{done} of 9999 MB"
        fake.put("py", pb.SANDBOX_STATE_STARTING, reason="PULLING_IMAGE", message=message)
        session.wait_for_output(message.encode())
    fake.put("py", pb.SANDBOX_STATE_READY)
    assert session.wait_for_exit() == 0
    assert b"py: pulling python" in session.output


def test_info_shows_the_main_process(inline: Run, fake: FakePrism) -> None:
    spec = pb.SandboxSpec(image="python", main_process=pb.MainProcess(args=["a b"]))
    sandbox = fake.put("web", pb.SANDBOX_STATE_READY, spec=spec)
    # Its node does not answer.
    assert b"the command of the image, with 'a b'" in inline("sandbox", "info", "web").stdout
    main = pb.ExecInfo(argv=["serve", "a b"], running=True)
    assert dict(facts(sandbox, main))["Main process"].startswith("running for ")
    main.running, main.exit.exit_code, main.end_time.seconds = False, 1, 1
    assert re.fullmatch(
        r"exited 1, \d+d ago: serve 'a b'", dict(facts(sandbox, main))["Main process"]
    )
