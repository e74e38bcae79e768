"""What a node remembers in its data directory."""

import time
from pathlib import Path

import pytest

from prism_agent.storage.directory import DataDirectory
from prism_contract.errors import StartupError


def test_a_new_lease_leaves_the_id_of_the_node_on_the_disk(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path / "data")
    file = tmp_path / "data" / "node"
    node_id = data.state.node_id
    for is_new_file, lease_until_s in ((True, 1e9), (False, 1234567890.123), (False, 5.0)):
        # A file that replaces another one, but is not synced, can be empty after a loss of power.
        before = file.stat().st_ino
        data.state.lease_until_s = lease_until_s
        data.save(durable=is_new_file)
        assert (file.stat().st_ino != before) == is_new_file
    data.close()
    state = DataDirectory(tmp_path / "data").state
    assert state.node_id == node_id
    assert state.lease_until_s == 5.0


def test_the_data_directory_is_locked_and_keeps_its_state(tmp_path: Path) -> None:
    first = DataDirectory(tmp_path / "data")
    node_id = first.state.node_id
    first.state.term = 9
    first.save(durable=True)
    with pytest.raises(StartupError, match="in use by another prism-agent"):
        DataDirectory(tmp_path / "data")
    first.close()
    second = DataDirectory(tmp_path / "data")
    assert second.state.node_id == node_id
    assert second.state.term == 9
    second.close()


def test_other_users_cannot_enter_the_data_directory(tmp_path: Path) -> None:
    DataDirectory(tmp_path / "data").close()
    assert (tmp_path / "data").stat().st_mode & 0o077 == 0


def test_a_lease_that_was_stored_under_a_fast_clock_is_over(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path)
    data.state.lease_until_s = time.time() + 7200
    data.held_lease.write_text(str(data.state.lease_until_s))
    data.save(durable=False)
    data.close()
    data = DataDirectory(tmp_path)
    data.close()
    assert data.state.lease_is_over(time.time())
