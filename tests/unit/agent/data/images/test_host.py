"""The image `host`: the node's system directories, without the node's secrets and people."""

import os
from pathlib import Path

import pytest

from prism_agent.data.images import host
from prism_agent.data.images.host import load_host_image, remove_old_copies


@pytest.fixture
def etc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the /etc of a small machine. Its /usr and its packages are beside it."""
    for name in ("etc", "usr", "dpkg"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(host, "sync_path", lambda _: None)
    monkeypatch.setattr(host, "_ETC", tmp_path / "etc")
    monkeypatch.setattr(host, "_DPKG_DIRECTORY", tmp_path / "dpkg")
    monkeypatch.setattr(host, "SYSTEM_DIRECTORIES", (str(tmp_path / "usr"),))
    write(tmp_path / "etc/passwd", "root:x:0:0::/root:/bin/sh\nann:x:1001:1001::/home/ann:\n")
    write(tmp_path / "etc/group", "sudo:x:27:ann\nssl-cert:x:101:\nother:x:102:\nann:x:1001:\n")
    return tmp_path / "etc"


def write(path: Path, text: str = "", mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def build(etc: Path) -> Path:
    """Return the generated layer of the image."""
    (layer,) = load_host_image(etc.parent / "cache").layers
    return layer


def test_image_has_the_system_users_of_the_node_but_not_its_people(etc: Path) -> None:
    # dpkg refuses to install packages without this group.
    write(etc.parent / "dpkg/statoverride", "root ssl-cert 710 /etc/ssl/private\n")
    inside = build(etc) / "etc"
    assert (inside / "passwd").read_text().split() == [
        "root:x:0:0::/root:/bin/sh",
        "sandbox:x:1000:1000:sandbox:/workspace:/bin/bash",
    ]
    assert (inside / "group").read_text() == "sudo:x:27:\nssl-cert:x:101:\nsandbox:x:1000:\n"
    assert [line.split(":")[1] for line in (inside / "shadow").read_text().split()] == ["*", "*"]


def test_only_files_that_everybody_can_read_are_copied(etc: Path) -> None:
    # Debian keeps the settings of Java in /etc, and Java does not start without them.
    java = etc / "java-21-openjdk"
    write(java / "java.security")
    write(java / "private/key")
    (java / "private").chmod(0o710)
    write(java / "key", mode=0o640)
    (java / "link").symlink_to("/etc/shadow")
    os.mkfifo(java / "fifo")
    write(etc / "profile", mode=0o640)
    inside = build(etc) / "etc"
    assert sorted(os.listdir(inside / java.name)) == ["java.security", "link"]
    assert (inside / java.name / "link").is_symlink(), "it must not be replaced by what it names"
    assert not (inside / "profile").exists()


def test_directories_of_a_container_are_copied_once_for_each_version(
    etc: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their file system is an overlay, which has no idmapped mounts."""
    monkeypatch.setattr(host, "is_overlay", lambda path: True)
    usr = etc.parent / "usr"
    cache = etc.parent / "cache"
    for content in ("first", "not copied"):
        write(usr / "program", content, 0o755)
        copy = load_host_image(cache).directories[str(usr)] / "program"
        assert copy.read_text() == "first"
        assert copy.stat().st_mode & 0o777 == 0o755
    write(usr / "program", "later")
    write(etc.parent / "dpkg/status", "other packages")
    image = load_host_image(cache)
    assert copy.exists()
    remove_old_copies(image, cache)
    assert not copy.exists()
    assert [*cache.glob("host-*")] == [*image.layers]
    assert (image.directories[str(usr)] / "program").read_text() == "later"


@pytest.mark.parametrize("name", ["security/key", "apt/keyrings/key", "apt/sources.list"])
@pytest.mark.parametrize("mode", [0o700, 0o744])
def test_files_in_private_directories_are_not_copied(etc: Path, name: str, mode: int) -> None:
    write(etc / name)
    (etc / name.partition("/")[0]).chmod(mode)
    assert not (build(etc) / "etc" / name).exists()


def test_password_hashes_are_not_copied(etc: Path) -> None:
    write(etc / "passwd", "root:$6$hash:0:0::/root:/bin/sh\n")
    assert (build(etc) / "etc/passwd").read_text().startswith("root:x:0:0::/root:/bin/sh\n")


def test_a_change_inside_a_copied_directory_reaches_the_image(etc: Path) -> None:
    for text in ("first", "second"):
        write(etc / "ssl/certs/bundle", text)
        assert (build(etc) / "etc/ssl/certs/bundle").read_text() == text


def test_files_that_a_power_failure_has_emptied_are_built_again(
    etc: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(build(etc) / "etc/passwd")
    monkeypatch.setattr(host, "boot_id", lambda: "next")
    assert (build(etc) / "etc/passwd").read_text()


def test_packaged_file_below_a_copied_link_is_left_out(etc: Path) -> None:
    write(etc.parent / "usr/available/a.conf")
    (etc / "fonts").mkdir()
    (etc / "fonts/available").symlink_to("../../usr/available")
    empty = "d41d8cd98f00b204e9800998ecf8427e"
    write(etc.parent / "dpkg/status", f" {etc}/fonts/available/a.conf {empty} obsolete")
    assert (build(etc) / "etc/fonts/available").is_symlink()


def test_generated_file_of_a_package_in_a_private_directory_is_not_copied(
    etc: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "_UCF", ucf := etc.parent / "ucf")
    for name, mode in (("public", 0o755), ("private", 0o750)):
        write(etc / name / "db.conf")
        (etc / name).chmod(mode)
    empty = "d41d8cd98f00b204e9800998ecf8427e"
    write(ucf, f"{empty}  {etc}/public/db.conf\n{empty}  {etc}/private/db.conf\n")
    assert [each.parent.name for each in build(etc).rglob("db.conf")] == ["public"]
