"""Today's code opens each kind of data that the commits in `releases.FORMATS` have written.

`write_data.py` writes the data. The tests compare files with what that program has put there, and
records with the answers that the old control node has given.
"""

import base64
import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from prism_client import IncompleteListError, Prism, Sandbox
from prism_client.config import load_config
from prism_contract.data_format import DATA_FORMAT
from prism_contract.rpc.status import RemoteError
from prism_daemon_base.format_file import check_format
from tests import needs
from tests.compatibility import releases
from tests.compatibility.upgrades import OldCluster, old_cluster
from tests.compatibility.write_data import APP, BASE, LARGE, SECRET
from tests.rigs.control_node import ControlNode
from tests.rigs.fakes.object_store import run_object_store
from tests.rigs.programs import run_prismd
from tests.rigs.saved_images import archive
from tests.rigs.waiting import wait_for

pytestmark = needs.root

_HISTORIES: Final = ("archived", "finished", "live")
#: Describes the files that `write_data.FILL` makes.
_DESCRIBE: Final = """
find . -name lost+found -prune -o -print | sort | tr '\\n' ,; echo
cat soft/mark; readlink soft; stat -c %h hard
cat 'ä b'; stat -c '%a %u:%g %Y' 'ä b'; sha256sum large
"""
#: The pid and the start time of the supervisor and of `write_data.WAITER`.
_PROCESSES: Final = """
until [ -s /pid ]; do sleep 0.1; done
cut -d' ' -f1,22 /proc/1/stat /proc/$(cat /pid)/stat
"""
#: Fields that nodes report, or that change with each call.
_CHANGING: Final = {
    "copies",
    "redundancy",
    "used_bytes",
    "revision",
    "last_use_time",
    "is_replicated",
}


@dataclass(frozen=True)
class Upgraded:
    """A cluster with today's code on old data, and what was known before its upgrade."""

    commit: str
    cluster: OldCluster
    prism: Prism
    store_flag: str
    old_records: dict[str, Any]
    new_records: dict[str, Any]
    old_processes: str


def records(control: ControlNode) -> dict[str, Any]:
    """Return what the API says about all data other than histories."""
    names = "Projects Secrets Logins Sandboxes Volumes Images Snapshots"
    answers = {name: control.call(f"List{name}") for name in names.split()}
    # The other token is that of the machine, which a restore replaces.
    (answers["Token"],) = (it for it in control.call("ListTokens").tokens if it.name == "ci")
    return {name: _as_dict(answer) for name, answer in answers.items()}


def history_records(control: ControlNode, names: Sequence[str] = _HISTORIES) -> dict[str, Any]:
    """Return what the API says about histories, as soon as it can reach their steps."""

    def find() -> dict[str, Any] | None:
        try:
            page = control.call("ListHistories")
            steps = {name: control.call("ListSteps", sandbox=name) for name in names}
        except RemoteError as error:
            if error.retry is None:
                raise
            return None
        listed = {it.sandbox_name: it for it in page.histories if it.sandbox_name in names}
        # Until its node is connected again, a history has a warning of its own, and no numbers.
        if page.warning or any(it.warning and not it.last_step for it in listed.values()):
            return None
        return {name: _as_dict(listed[name]) | _as_dict(steps[name]) for name in names}

    return wait_for("the histories are in the index, and their node answers", find)


def _as_dict(message: Message) -> dict[str, Any]:
    return MessageToDict(message, preserving_proto_field_name=True)


def differences(old: Any, new: Any, path: str = "") -> Iterator[str]:
    """Yield each old value that is missing or changed. A release may add fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old.keys() - _CHANGING:
            yield from differences(old[key], new.get(key), f"{path}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for number, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, f"{path}[{number}]")
    elif old != new:
        yield f"{path}: {old!r} became {new!r}"


def check_same(old: dict[str, Any], new: dict[str, Any]) -> None:
    found = "\n".join(differences(old, new))
    assert not found, found


def _metadata(token: str, project: str) -> tuple[tuple[str, str], ...]:
    return (("authorization", f"Bearer {token}"), ("prism-project", project))


def output(sandbox: Sandbox, command: str, **options: Any) -> str:
    return sandbox.exec(command, check=True, **options).stdout


def check_files(sandbox: Sandbox, directory: str, mark: str) -> None:
    assert output(sandbox, _DESCRIBE, cwd=directory).splitlines() == [
        ".,./deep,./deep/er,./deep/er/mark,./empty,./hard,./large,./soft,./ä b,",
        mark,
        "deep/er",
        "2",
        "private",
        "640 12:34 1580702706",
        f"{hashlib.sha256(LARGE).hexdigest()}  large",
    ]


def check_images(prism: Prism, **options: Any) -> None:
    with prism.create(BASE, **options) as sandbox:
        assert output(sandbox, "echo $VERSION; ls /etc/passwd") == "v1\n/etc/passwd\n"
    with prism.create(APP, **options) as sandbox:
        check_files(sandbox, "/saved", "saved")
        assert output(sandbox, "echo $VERSION; ! ls /etc/passwd && ! ls /later") == "v1\n"


def check_snapshots(prism: Prism, **options: Any) -> None:
    with prism.create(snapshot="first", **options) as sandbox:
        check_files(sandbox, "/saved", "saved")
        assert output(sandbox, "echo $A $VERSION; ! ls /etc/passwd && ! ls /later") == "1 v1\n"
    with prism.create(snapshot="second", **options) as sandbox:
        check_files(sandbox, "/saved", "saved")
        check_files(sandbox, "/later", "later")


def check_history(prism: Prism, name: str, **options: Any) -> None:
    try:
        steps = prism.history(name)
    except IncompleteListError as error:  # the node of a backup may have had more steps
        if "node" not in options:
            raise
        steps = error.result
    assert steps[2].command == "echo two >> /answer; echo printed; exit 3"
    assert steps[2].exit_code == 3
    assert steps[2].output == "printed\n"
    assert steps[1].snapshot.files.read("/answer") == "one\n"
    with prism.create(snapshot=steps[2].snapshot, history=0, **options) as sandbox:
        assert output(sandbox, "cat /answer") == "one\ntwo\n"
    query = f'scores.reward = 0.25 AND metadata.task = "ä/{name}"'
    assert [it.sandbox_name for it in prism.histories.list(filter=query)] == [name]


def check_secret(prism: Prism, *image: str, **options: Any) -> None:
    with prism.create(*image, secrets=["API_KEY"], **options) as sandbox:
        assert output(sandbox, 'printf %s "$API_KEY" | base64').strip() == _encoded(SECRET.encode())


def check_tokens(control: ControlNode, directory: Path) -> None:
    valid = _metadata((directory / "token").read_text(), "evals")
    assert control.call("GetProject", valid, name="evals").name == "evals"
    assert control.reason("DeleteProject", valid, name="evals") == "PERMISSION_DENIED"
    revoked = _metadata((directory / "revoked").read_text(), "default")
    assert control.reason("ListSandboxes", revoked) == "UNAUTHENTICATED"


def _encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _wait_until_stored(control: ControlNode) -> None:
    def is_stored() -> bool:
        found = [control.call("GetImage", image=it) for it in (BASE, APP)]
        found += control.call("ListSnapshots").snapshots
        is_archived = control.metric('prism_histories{place="archive"}') == 1
        is_in_state = control.metric('prism_histories{place="state"}') != 0
        return (
            is_archived and not is_in_state and all(it.redundancy.in_object_store for it in found)
        )

    wait_for("the object store has the images, the snapshots and the archive", is_stored)


@pytest.fixture(scope="module", params=releases.FORMATS.values())
def upgraded(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Upgraded]:
    """Write all data with an earlier commit, and upgrade the daemons as the manual says."""
    directory = tmp_path_factory.mktemp("old")
    archive(directory, "v1")
    key = directory / "key"
    key.touch(0o600)
    key.write_text(_encoded(os.urandom(32)))
    old = releases.built(request.param)
    with run_object_store() as store, old_cluster(directory, old, f"--secrets-key={key}") as made:
        control = made.control
        store_flag = f"--object-store={store.url}"
        made.start_control("--archive-delay=0", is_old=True)
        made.start_agent("one", store_flag, is_old=True)
        made.write("most")
        _wait_until_stored(control)
        made.start_control(is_old=True)
        made.write("rest")
        with made.client() as prism:
            processes = output(prism.connect("running"), _PROCESSES)
        wait_for(
            "the object store has all steps",
            lambda: all(control.call("GetHistory", sandbox=it).is_replicated for it in _HISTORIES),
        )
        old_records = history_records(control) | records(control)
        made.write("backup")
        assert not list(control.data.glob("snapshots/*")), "the test needs a replay of the log"

        made.start_control()
        with made.client() as prism:
            check_files(prism.connect("running"), "/own", "running")  # through the old agent
        made.start_agent("one", store_flag)
        new_records = history_records(control) | records(control)
        with made.client() as prism:
            yield Upgraded(
                request.param, made, prism, store_flag, old_records, new_records, processes
            )
        assert not any("Traceback" in log for log in made.logs())


def test_the_replayed_log_gives_the_same_records(upgraded: Upgraded) -> None:
    assert all(upgraded.old_records.values())
    check_same(upgraded.old_records, upgraded.new_records)


def test_the_directories_get_the_format_of_today(upgraded: Upgraded) -> None:
    cluster = upgraded.cluster
    assert check_format(cluster.agents["one"].data_dir) == DATA_FORMAT
    wait_for("the new format", lambda: check_format(cluster.control.data) == DATA_FORMAT)


def test_tokens_keep_their_rights(upgraded: Upgraded) -> None:
    check_tokens(upgraded.cluster.control, upgraded.cluster.directory)


def test_the_context_file_and_the_stored_login_work(
    upgraded: Upgraded, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(upgraded.cluster.directory / "config"))
    for name in ("PRISM_API", "PRISM_TOKEN", "PRISM_PROJECT"):
        monkeypatch.delenv(name, raising=False)
    config = load_config()
    assert config.addresses == (upgraded.cluster.control.api,)
    assert config.token == (upgraded.cluster.directory / "token").read_text()
    with Prism() as prism:
        assert list(prism.sandboxes()) == []  # the project of the token has none


def test_an_encrypted_secret_keeps_its_value(upgraded: Upgraded) -> None:
    check_secret(upgraded.prism, BASE)


def test_a_running_sandbox_keeps_its_processes(upgraded: Upgraded) -> None:
    sandbox = upgraded.prism.connect("running")
    assert len(upgraded.old_processes.splitlines()) == 2
    assert output(sandbox, _PROCESSES) == upgraded.old_processes
    assert output(sandbox, "echo $PWD $KEPT", session="main") == "/own yes\n"
    assert output(sandbox, 'printf %s "$API_KEY" | base64').strip() == _encoded(SECRET.encode())
    check_files(sandbox, "/own", "running")
    assert sandbox.files.read_bytes("/own/large") == LARGE
    sandbox.files.write("/go", "")
    result = sandbox.attach((upgraded.cluster.directory / "exec").read_text()).wait()
    assert result.stdout == "before\nafter\n"
    assert result.exit_code == 7
    with upgraded.prism.create(snapshot=sandbox.snapshot()) as copy:
        check_files(copy, "/own", "running")


def test_a_paused_sandbox_resumes(upgraded: Upgraded) -> None:
    sandbox = upgraded.prism.connect("paused")
    sandbox.resume()
    check_files(sandbox, "/own", "paused")


def test_a_stopped_sandbox_starts_with_its_files(upgraded: Upgraded) -> None:
    sandbox = upgraded.prism.connect("stopped")
    sandbox.start()
    check_files(sandbox, "/own", "stopped")
    check_files(sandbox, "/saved", "saved")
    assert output(sandbox, "echo $A $VERSION; ! ls /etc/passwd") == "1 v1\n"


def test_a_volume_keeps_its_files(upgraded: Upgraded) -> None:
    with upgraded.prism.create(BASE, volumes={"data": "/elsewhere"}) as sandbox:
        check_files(sandbox, "/elsewhere", "volume")


def test_images_keep_their_files(upgraded: Upgraded) -> None:
    check_images(upgraded.prism)


def test_snapshots_keep_their_files(upgraded: Upgraded) -> None:
    check_snapshots(upgraded.prism)


@pytest.mark.parametrize("name", _HISTORIES)
def test_a_history_keeps_its_steps_and_scores(upgraded: Upgraded, name: str) -> None:
    check_history(upgraded.prism, name)


def test_a_live_history_goes_on(upgraded: Upgraded) -> None:
    sandbox = upgraded.prism.connect("live")
    result = sandbox.exec("echo three >> /answer", check=True)
    step = sandbox.history()[-1]
    assert step.number == result.step
    assert step.snapshot.files.read("/answer") == "one\ntwo\nthree\n"
    sandbox.restore(1)
    assert output(sandbox, "cat /answer") == "one\n"


def test_a_backup_and_the_object_store_make_a_new_cluster(
    upgraded: Upgraded, tmp_path: Path
) -> None:
    directory = upgraded.cluster.directory
    old = releases.built(upgraded.commit)
    with (
        upgraded.cluster.without_agent("one"),  # so that only the object store has the data
        old_cluster(tmp_path, old, f"--secrets-key={directory / 'key'}") as made,
    ):
        control = made.control
        run_prismd("restore", f"--from={directory / 'backup'}", *control.address_flags[:4])
        shutil.copytree(upgraded.cluster.control.data / "tls", control.data / "tls")
        made.start_control()
        restored = records(control)
        made.start_agent("new", upgraded.store_flag)
        # Another test adds steps to the live history, and they reach the store.
        restored |= history_records(control, ("archived", "finished"))
        check_same({name: upgraded.old_records[name] for name in restored}, restored)
        check_tokens(control, directory)
        # The node of the backup is READY until its lease ends.
        with made.client() as prism:
            check_images(prism, node="new")
            check_snapshots(prism, node="new")
            for name in _HISTORIES:
                check_history(prism, name, node="new")
            check_secret(prism, BASE, node="new")


@pytest.mark.parametrize("commit", releases.FORMATS.values())
def test_a_raft_snapshot_with_a_secret_without_a_key_opens(commit: str, tmp_path: Path) -> None:
    with old_cluster(tmp_path, releases.built(commit)) as made:
        control = made.control
        made.start_control("--snapshot-entries=1", is_old=True)
        made.write("secret")
        old_secrets = _as_dict(control.call("ListSecrets"))

        def is_in_snapshot() -> bool:
            control.call("CreateJoinToken")  # each entry can cause a snapshot
            with contextlib.suppress(FileNotFoundError):  # a newer one has replaced it
                files = control.data.glob("snapshots/*.snapshot")
                return any(SECRET.encode() in it.read_bytes() for it in files)
            return False

        wait_for("a snapshot has the plain secret", is_in_snapshot)
        made.start_control()
        check_same(old_secrets, _as_dict(control.call("ListSecrets")))
        made.start_agent("one")
        with made.client() as prism:
            check_secret(prism)
