"""`prismctl image`, and sandboxes with images."""

import json
import os
from base64 import b64encode
from pathlib import Path

import pytest
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.volume.v1 import volume_pb2

from prism_agent.data.images.credentials import IDENTITY_TOKEN
from prism_cli.image.docker_config import read_logins
from prism_contract.errors import NotFoundError
from prism_contract.image_names import BUILD_CACHE
from tests.cli.runners import Run, StartTerminal
from tests.rigs.fakes.prism import FakePrism

REGISTRY = "127.0.0.1:9"
APP = f"{REGISTRY}/app:1"
IMAGE = image_pb2.Image(references=[APP], size_bytes=3 << 20, copies=[{"node_name": "agent-1"}])
FAILURE = image_pb2.NodeFailure(node_name="agent-2", code=14, message="no answer")


def test_nodes_that_fail_are_listed_after_the_result(inline: Run, fake: FakePrism) -> None:
    fake.answers |= {
        "ListImages": image_pb2.ListImagesResponse(images=[IMAGE], failures=[FAILURE]),
        "DeleteImage": image_pb2.DeleteImageResponse(node_names=["agent-1"], failures=[FAILURE]),
    }
    for words in (("ls",), ("rm", APP)):
        result = inline("image", *words, status=1)
        assert result.stderr == b"prismctl: node agent-2: no answer\n"
        assert APP in result.stdout.decode()


def test_rm_names_an_image_that_only_the_object_store_had(inline: Run, fake: FakePrism) -> None:
    fake.answers["DeleteImage"] = image_pb2.DeleteImageResponse()
    result = inline("image", "rm", APP)
    assert result.stdout.decode() == f"{APP}\n"


def test_pull_shows_its_progress_the_reference_and_the_nodes_that_failed(
    fake: FakePrism, start_terminal: StartTerminal
) -> None:
    fake.answers["PullImage"] = [
        image_pb2.PullImageResponse(node_name="agent-1", done_bytes=1 << 20, total_bytes=2 << 20),
        image_pb2.PullImageResponse(node_name="agent-1", image=IMAGE),
        image_pb2.PullImageResponse(node_name="agent-2", failure=FAILURE),
    ]
    session = start_terminal("image", "pull", APP, "--all-nodes")
    for text in ("pulling", f"{APP}\r\n", "prismctl: node agent-2: no answer"):
        session.wait_for_output(text.encode())
    assert session.wait_for_exit() == 1
    assert fake.requests("PullImage")[0].all_nodes


def test_import_sends_standard_input(inline: Run, fake: FakePrism) -> None:
    data = bytes(range(256)) * 10_000
    inline("image", "import", "--rootfs", "-", APP, stdin=data)
    assert fake.requests("ImportImage") == [image_pb2.ImportImageRequest(image=APP, rootfs=True)]
    assert b"".join(each.data for each in fake.requests("Rest")[0]) == data


def test_export_and_backup_write_a_complete_file_or_nothing(
    inline: Run, fake: FakePrism, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    parts = [image_pb2.ExportImageResponse(data=data) for data in (b"one", b"two")]
    fake.answers |= {"ExportImage": parts, "Backup": parts}
    assert not inline("-o", "json", "image", "export", APP, "-").stdout
    # Only direct writes to the descriptor wait for a pipe that is non-blocking.
    assert capfd.readouterr().out == "onetwo"
    file = tmp_path / "file"
    for method, words in (("ExportImage", ("image", "export", APP)), ("Backup", ("backup",))):
        file.write_bytes(b"older")
        fake.fail(method, NotFoundError("it is gone"))
        inline(*words, str(file), status=1)
        assert file.read_bytes() == b"older"
        inline(*words, str(file))
        assert file.read_bytes() == b"onetwo"
        assert list(tmp_path.iterdir()) == [file]
    assert file.stat().st_mode & 0o777 == 0o600, "a backup has secrets"


def test_export_does_not_replace_a_special_file(inline: Run, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "null")  # not /dev/null itself, which a failure would destroy
    result = inline("image", "export", APP, str(tmp_path / "null"), status=2)
    assert (tmp_path / "null").is_fifo()
    assert b"is not a regular file" in result.stderr


def test_commit_sends_the_changes(inline: Run, fake: FakePrism) -> None:
    inline("sandbox", "commit", "web", APP, "--change", "USER a", "-c", "ENV A=b c")
    assert fake.requests("CommitSandbox")[0].changes == ["USER a", "ENV A=b c"]


def test_passwords_come_from_a_prompt_standard_input_or_the_file_of_docker(
    inline: Run, fake: FakePrism, start_terminal: StartTerminal, tmp_path: Path
) -> None:
    session = start_terminal("image", "login", REGISTRY)
    for prompt, keys in ((b"Username for ", b"me\n"), (b"Password: ", b"typed\n")):
        session.wait_for_output(prompt)
        session.press_keys(keys)
    assert session.wait_for_exit() == 0
    assert b"typed" not in session.output
    inline("image", "login", REGISTRY, "-u", "me", "--password-stdin", stdin=b"two\nlines\n")
    file = tmp_path / "config.json"
    auths = {f"https://{REGISTRY}/": {"auth": b64encode(b"me:1:2").decode()}, "127.0.0.1:8": {}}
    file.write_text(json.dumps({"auths": auths, "credsStore": "desktop"}))
    inline("image", "login", "-f", str(file))
    found = [(each.registry, each.username, each.password) for each in fake.requests("Login")]
    assert found == [(REGISTRY, "me", password) for password in ("typed", "two\nlines", "1:2")]
    assert (
        b"in another program"
        in inline("image", "login", "127.0.0.1:8", "-f", str(file), status=2).stderr
    )
    file.write_text("[]")
    assert b"is not a config.json" in inline("image", "login", "-f", str(file), status=2).stderr


def test_login_lists_the_registries_that_it_stored_before_an_error(
    inline: Run, fake: FakePrism, tmp_path: Path
) -> None:
    def login(request: image_pb2.LoginRequest) -> image_pb2.RegistryLogin:
        if request.registry != REGISTRY:
            raise NotFoundError("no")
        return image_pb2.RegistryLogin(registry=REGISTRY)

    fake.Login = login
    auths = {name: {"username": "me", "password": "1"} for name in (REGISTRY, "127.0.0.1:8")}
    file = tmp_path / "config.json"
    file.write_text(json.dumps({"auths": auths}))
    done = inline("image", "login", "-f", str(file), status=1)
    assert done.stdout == f"{REGISTRY}\n".encode()


def test_create_starts_the_command_of_the_image(inline: Run, fake: FakePrism) -> None:
    for name, words in (("a", ()), ("b", ("--start-command",)), ("c", ("--", "-m", "x"))):
        inline("create", name, "--image", APP, *words)
    specs = [each.spec for each in fake.requests("CreateSandbox")]
    assert [each.HasField("start_command") for each in specs] == [False, True, True]
    assert specs[2].start_command.args == ["-m", "x"]
    fake.answers["GetExec"] = pb.ExecInfo(argv=["serve", "a b"], exit={"exit_code": 1})
    assert b"exited 1: serve 'a b'" in inline("sandbox", "info", "c").stdout


def test_create_shows_the_pull_and_waits_as_long_as_it_progresses(
    fake: FakePrism, start_terminal: StartTerminal, slack: int
) -> None:
    fake.at_create = {"state": pb.SANDBOX_STATE_STARTING, "reason": "PULLING_IMAGE"}
    fake.states_after_create = []
    session = start_terminal("--request-timeout", str(slack), "create", "py", "--image", APP)
    fake.wait_for_call("WatchSandboxes", 2)  # each one ends after the time limit
    fake.put("py", pb.SANDBOX_STATE_STARTING, message="1 of 9 MB")
    session.wait_for_output(b"1 of 9 MB")
    fake.put("py")
    assert session.wait_for_exit() == 0


def test_prune_counts_an_image_once_and_names_the_nodes_that_it_could_not_ask(
    inline: Run, fake: FakePrism
) -> None:
    names = [f"{BUILD_CACHE}:a", f"{BUILD_CACHE}:b"]
    image = image_pb2.Image(references=names, size_bytes=3 << 20)
    fake.answers["ListImages"] = image_pb2.ListImagesResponse(images=[image], failures=[FAILURE])
    fake.answers["DeleteImage"] = image_pb2.DeleteImageResponse()
    done = inline("image", "prune", status=1)
    assert done.stdout.decode().split() == names
    assert b"removed 3" in done.stderr
    assert b"agent-2: no answer" in done.stderr


def test_login_skips_keys_that_are_not_registries(tmp_path: Path) -> None:
    keys = ("https://index.docker.io/v1/access-token", REGISTRY)
    file = tmp_path / "config.json"
    file.write_text(json.dumps({"auths": {key: {"password": "1"} for key in keys}}))
    assert [each.registry for each in read_logins(file, "")] == [REGISTRY]


def test_login_reads_an_identity_token(tmp_path: Path) -> None:
    """`az acr login` writes such an entry, with a user name and no password."""
    file = tmp_path / "config.json"
    file.write_text(json.dumps({"auths": {REGISTRY: {"auth": "MDA6", "identitytoken": "abc"}}}))
    [login] = read_logins(file, REGISTRY)
    assert login.username == IDENTITY_TOKEN
    assert login.password == "abc"


def test_a_build_secret_with_an_unknown_key_is_refused(inline: Run, tmp_path: Path) -> None:
    done = inline("image", "build", str(tmp_path), "-t", "a", "--secret=id=PATH,scr=a", status=2)
    assert b"--secret" in done.stderr


def test_prune_keeps_a_volume_whose_name_only_begins_like_a_cache(
    inline: Run, fake: FakePrism
) -> None:
    names = ["build-cache-npm", f"build-cache-{'0' * 24}"]
    volumes = [volume_pb2.Volume(name=name) for name in names]
    fake.answers["ListVolumes"] = volume_pb2.ListVolumesResponse(volumes=volumes)
    assert inline("image", "prune").stdout.decode().split() == names[1:]


def test_the_type_of_a_build_secret_is_not_ignored(inline: Run, tmp_path: Path) -> None:
    (file := tmp_path / "token").touch()
    for secret in (f"id=a,type=env,src={file}", "id=PATH,type=file", "id=PATH,type=ssh"):
        done = inline("image", "build", str(tmp_path), "-t", "a", f"--secret={secret}", status=2)
        assert b"--secret" in done.stderr


def test_a_password_that_is_not_utf8_is_refused(inline: Run) -> None:
    done = inline("image", "login", "-u", "me", "--password-stdin", stdin=b"\xff", status=2)
    assert b"--password-stdin" in done.stderr


def test_a_resumed_pull_reports_only_the_last_result_of_a_node(
    inline: Run, fake: FakePrism
) -> None:
    fake.answers["PullImage"] = [
        image_pb2.PullImageResponse(node_name="agent-2", failure=FAILURE),
        image_pb2.PullImageResponse(node_name="agent-2", image=IMAGE),
    ]
    assert not inline("image", "pull", APP, "--all-nodes").stderr


def test_import_prints_all_names_of_an_image(inline: Run, fake: FakePrism) -> None:
    names = [APP, f"{REGISTRY}/app:2"]
    image = image_pb2.Image(references=names)
    fake.answers["ImportImage"] = image_pb2.ImportImageResponse(images=[image])
    assert inline("image", "import", "-", stdin=b"tar").stdout.decode().split() == names
