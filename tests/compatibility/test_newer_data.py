"""Data of a newer format is refused and stays untouched, and the manual lists each format."""

import re
import sys
from pathlib import Path
from typing import Final

import msgspec
import pytest
import zstandard

from prism_agent.data.chunks.fetcher import SourceError
from prism_agent.data.object_store.bucket import ObjectStoreError
from prism_agent.data.object_store.folders import RECORD, Record, StoreSource, Table, read_record
from prism_client import PrismError
from prism_client.config import load_config, store_default_api
from prism_contract.data_format import DATA_FORMAT
from prism_control.state.commands import VERSION
from prism_control.state.machine import Machine
from prism_control.state.snapshot import encode_snapshot
from prism_control.storage.snapshots import encode_records
from tests.compatibility import releases
from tests.rigs.fakes.object_store import run_object_store
from tests.rigs.programs import ROOT, environment, run_prismd, run_program
from tests.rigs.waiting import WAIT_S

NEWER: Final = DATA_FORMAT + 1
REFUSAL: Final = f"has data format {NEWER}, but this release of Prism reads only formats up to"
_ANY: Final = "127.0.0.1:0"


def contents(directory: Path) -> dict[Path, tuple[int, bytes]]:
    """Return the time of the last change and the data of a directory and of all that it has."""
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in (directory, *directory.rglob("*"))
    }


def write_backup(path: Path, number: int) -> None:
    view = msgspec.structs.replace(Machine().snapshot_view(), command_version=number)
    path.write_bytes(b"".join(encode_records(encode_snapshot(view))))


def test_the_manual_lists_the_commits_that_the_tests_use() -> None:
    page = (ROOT / "docs/stability.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (\d+) \| (?:`(\w+)`)?", page, re.MULTILINE)
    listed = {int(number): commit for number, commit in rows}
    assert listed == releases.FORMATS | {DATA_FORMAT: ""}
    assert list(releases.FORMATS) == list(range(1, DATA_FORMAT))


def test_the_command_version_is_the_data_format() -> None:
    assert VERSION == DATA_FORMAT


@pytest.mark.parametrize(
    "command",
    [
        f"prism_control.main --agent=false --api={_ANY} --raft={_ANY} --metrics={_ANY}",
        "prism_control.main recover --name=n1 --yes",
        "prism_control.main restore --name=n1 --from=backup",
        f"prism_agent.main --runtime=fake --listen={_ANY} --metrics={_ANY}",
        "prism_agent.main --purge",
        "prism_agent.main --take-over",
    ],
    ids=["prismd", "recover", "restore", "prism-agent", "purge", "take-over"],
)
def test_a_newer_data_directory_is_refused(command: str, tmp_path: Path) -> None:
    write_backup(tmp_path / "backup", DATA_FORMAT)
    data = tmp_path / "data"
    data.mkdir(mode=0o700)
    (data / "format").write_text(f"{NEWER}\n")
    (data / "node").write_text("only the newer release can read this")
    before = contents(data)
    arguments = [sys.executable, "-m", *command.split(), f"--data-dir={data}"]
    done = run_program(*arguments, status=1, cwd=tmp_path, env=environment(), timeout_s=WAIT_S)
    assert f"--data-dir: {data} {REFUSAL}" in done.stderr
    assert "Traceback" not in done.stderr
    assert contents(data) == before


def test_a_damaged_number_is_refused(tmp_path: Path) -> None:
    (tmp_path / "format").write_bytes(b"\xff")
    done = run_prismd("recover", "--name=n1", "--yes", f"--data-dir={tmp_path}", status=1)
    assert "format is damaged" in done.stderr


def test_a_newer_backup_is_refused(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    write_backup(backup, NEWER)
    before = contents(tmp_path)
    flags = ("--name=n1", f"--from={backup}", f"--data-dir={tmp_path / 'data'}")
    assert f"{backup}: the state {REFUSAL}" in run_prismd("restore", *flags, status=1).stderr
    assert contents(tmp_path) == before


def test_what_the_object_store_gets_has_the_format() -> None:
    assert msgspec.to_builtins(Record(reference="a"))["format"] == DATA_FORMAT
    assert msgspec.to_builtins(Table(b"", [], [], b""))["format"] == DATA_FORMAT


def test_a_newer_folder_of_the_object_store_is_refused() -> None:
    newer = {"format": NEWER, "index": "another shape"}
    with run_object_store() as store:
        bucket = store.bucket()
        bucket.write(f"folder/{RECORD}", msgspec.json.encode(newer))
        bucket.write("folder/blob", zstandard.compress(msgspec.msgpack.encode(newer)))
        with pytest.raises(ObjectStoreError, match=REFUSAL):
            read_record(bucket, "folder")
        with pytest.raises(SourceError, match=REFUSAL):
            StoreSource(bucket, "folder").read_index("blob")


def test_a_newer_context_file_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "prism").mkdir()
    (tmp_path / "prism/context.toml").write_text(f'format = {NEWER}\napi = "127.0.0.1:9"\n')
    before = contents(tmp_path)
    # With an address too, because the file may name the project.
    for api in (None, "127.0.0.1:9"):
        with pytest.raises(PrismError, match=REFUSAL):
            load_config(api)
    with pytest.raises(PrismError, match=REFUSAL):
        store_default_api(("127.0.0.1:9",))
    assert contents(tmp_path) == before
