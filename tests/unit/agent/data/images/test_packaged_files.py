"""Files in /etc that are as in their packages are public; others can hold secrets of the node."""

import hashlib
from pathlib import Path

from prism_agent.data.images.packaged_files import find_packaged_files


def install(etc: Path, **files: str) -> tuple[Path, Path]:
    """Write files below /etc, and return the records of dpkg and ucf about them."""
    dpkg = ["Package: one", "Status: install ok installed", "Conffiles:"]
    ucf = []
    for number, (name, content) in enumerate(files.items()):
        path = etc / "d" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
        checksum = hashlib.md5(content.encode(), usedforsecurity=False).hexdigest()
        if number % 2:
            ucf.append(f"{checksum}  {path}\n")
        else:
            dpkg.append(f" {path} {checksum}{' obsolete' if number else ''}")
    packages = etc.parent / "dpkg"
    packages.mkdir()
    (packages / "status").write_text("\n".join((*dpkg, "Description: one\n")))
    (etc.parent / "ucf").write_text("".join(ucf))
    return packages, etc.parent / "ucf"


def test_only_unchanged_files_and_links_to_them_are_found(tmp_path: Path) -> None:
    etc = tmp_path / "etc"
    records = install(etc, one="1", two="2", three="3", four="4", five="5", six="6")
    (etc / "d/own").write_text("of the node")
    for name in ("four", "five"):
        (etc / "d" / name).write_text("password=1")
    (etc / "d/six").unlink()
    (etc / "d/six").symlink_to("/etc/shadow")
    (etc / "on").mkdir()
    (etc / "on/two").symlink_to(etc / "d/two")
    for name in ("one", "own", "four"):
        (etc / "on" / name).symlink_to(f"../d/{name}")
    assert find_packaged_files(etc, *records) == {"d/one", "d/two", "d/three", "on/one", "on/two"}


def test_a_file_in_the_place_of_a_package_s_directory_is_no_error(tmp_path: Path) -> None:
    etc = tmp_path / "etc"
    records = install(etc, one="1")
    (etc / "d").rename(tmp_path / "old")
    (etc / "d").touch()
    assert find_packaged_files(etc, *records) == set()
