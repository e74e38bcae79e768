"""The list of mount points."""

import subprocess
from pathlib import Path

from prism_agent.linux.mounts import mount_points_below
from tests import needs


@needs.agent_rights
def test_mount_points_are_found_in_a_directory_with_any_name(tmp_path: Path) -> None:
    directory = tmp_path / "dätä \\n"
    (point := directory / "a b").mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "test", point], check=True)
    try:
        assert mount_points_below(directory) == [point]
        (link := tmp_path / "link").symlink_to(directory)
        assert mount_points_below(link) == [link / point.relative_to(directory)]
    finally:
        subprocess.run(["umount", point], check=True)
