"""Extended attributes of files in a sandbox."""

import os
from pathlib import Path

import pytest

from prism_agent.guest.files.checks import check_attributes
from prism_agent.runtime.node_files.attributes import (
    read_attributes,
    set_attributes,
)
from prism_contract.errors import InvalidArgumentError


def test_attributes_are_read_as_they_were_written(tmp_path: Path) -> None:
    file = tmp_path / "file"
    with file.open("wb") as opened:
        set_attributes(opened.fileno(), {"e2b.author": "Zoë", "empty": ""})
    os.setxattr(file, "user.binary", b"a\xff")
    expected = {"e2b.author": "Zoë", "empty": "", "binary": "a\ufffd"}
    descriptor = os.open(file, os.O_PATH)
    directory = os.open(tmp_path, os.O_RDONLY)
    try:
        assert read_attributes(descriptor, "", file.stat()) == expected
        assert read_attributes(directory, "file", file.stat()) == expected
    finally:
        os.close(descriptor)
        os.close(directory)


def test_attributes_of_a_link_to_a_file_are_not_those_of_the_file(tmp_path: Path) -> None:
    file = tmp_path / "file"
    link = tmp_path / "link"
    file.touch()
    os.setxattr(file, "user.secret", b"1")
    link.symlink_to(file)
    directory = os.open(tmp_path, os.O_RDONLY)
    try:
        assert read_attributes(directory, "link", link.lstat()) == {}
        # Code in the sandbox can replace a file by a link after the agent has looked at it.
        assert read_attributes(directory, "link", file.stat()) == {}
    finally:
        os.close(directory)


@pytest.mark.parametrize(
    "attributes", [{"": "x"}, {"a\0b": "x"}, {"a" * 251: "x"}, {"a": "x" * 4096}]
)
def test_attributes_that_no_file_can_have_are_refused(attributes: dict[str, str]) -> None:
    with pytest.raises(InvalidArgumentError, match="attributes"):
        check_attributes(attributes)
