"""Each loop of a file call whose length a tenant chooses has a checkpoint."""

import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.runtime.node_files import archives
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.watch import DirectoryWatch
from prism_formats.archive.entry import Entry, Kind, encode
from prism_formats.archive.unpack import Owners
from prism_formats.checkpoints import StoppedError, at_checkpoints
from tests.rigs.tar_headers import header, pax

IDS = SandboxIds(os.geteuid())
#: The length of each loop. A call is stopped in the middle.
LENGTH = 30


def upload(data: bytes) -> Callable[[SandboxFiles], object]:
    return lambda files: archives.start_writing(files, b"/", b"", Owners()).feed(data)


CALLS: dict[str, Callable[[SandboxFiles], object]] = {
    "skipped-entries": upload(header(b"0", name=b"../x") * LENGTH),
    "empty-headers": upload(pax() * LENGTH),
    "records": upload(pax(*[b"a=b"] * LENGTH)),
    "deep-path": upload(encode(Entry(b"d/" * LENGTH + b"x", Kind.FILE))),
    "download": lambda files: list(archives.start_reading(files, b"/many", b"", IDS)),
    "list": lambda files: files.list_directory("/many", False),
    "remove": lambda files: files.remove("/many", True),
    "watch": lambda files: DirectoryWatch(files, "/many", True, Mock()),
    "passwd": lambda files: files.find_user("app"),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_long_call_can_be_stopped(tmp_path: Path, name: str) -> None:
    (tmp_path / "many").mkdir()
    for number in range(LENGTH):
        (tmp_path / "many" / str(number)).touch()
    if name == "passwd":
        (tmp_path / "etc").mkdir()
        (tmp_path / "etc" / "passwd").write_text("app:x:1:1:::\n" * 10_000)
    stop_soon = Mock(side_effect=[None] * (LENGTH // 2) + [StoppedError] * LENGTH)
    with (
        at_checkpoints(stop_soon),
        closing(SandboxFiles(os.open(tmp_path, os.O_PATH), IDS)) as files,
        pytest.raises(StoppedError),
    ):
        CALLS[name](files)
    if name == "deep-path":  # a repeated upload would not change the directory
        assert (tmp_path / "d").stat().st_mode & 0o777 == 0o755
