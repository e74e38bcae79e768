"""The description of a layer's archive, from which skopeo writes the archive again."""

import gzip
import io
import json
import os
import tarfile
from base64 import b64decode
from pathlib import Path

import pytest

from prism_agent.images.commits.layer import write_layer
from prism_agent.images.commits.tar_split import DRAFT, checksum, complete, read
from prism_common.limits import CHUNK_BYTES_MAX


def test_checksum_is_that_of_the_standard() -> None:
    assert checksum(b"123456789") == 0xB90956C775A41001
    data = os.urandom(200_001)
    for split in (1, 8, 1000, 131_064, 200_000):
        assert checksum(data[split:], checksum(data[:split])) == checksum(data)


@pytest.mark.skipif(os.geteuid() != 0, reason="marks of removed files are devices")
def test_description_and_files_give_the_archive(tmp_path: Path) -> None:
    upper, layer = tmp_path / "upper", tmp_path / "layer"
    (upper / "a/b").mkdir(parents=True)
    (upper / "a/b/large").write_bytes(os.urandom(2_000_000))
    (upper / "a/b/hole").write_bytes(bytes(3_000_000) + b"end")
    (upper / "a/empty").touch()
    (upper / "a" / os.fsdecode(b"x\xff")).write_text("not UTF-8")
    for name in ("same", "third"):
        os.link(upper / "a/b/large", upper / name)
    (upper / "link").symlink_to("a/b")
    # More than the copy opens in advance.
    many = {f"a/{number}" for number in range(200)}
    for name in many:
        (upper / name).write_text(name)
    os.mknod(upper / "removed", 0o020000, 0)
    os.setxattr(upper / "a", "trusted.overlay.opaque", b"y")
    made = write_layer(upper, layer, lambda _: None, ["/a/empty"])
    complete(layer, tmp_path / "split.gz")
    archive = b""
    with gzip.open(tmp_path / "split.gz") as lines:
        for line in map(json.loads, lines):
            if line["type"] == 2:
                archive += b64decode(line["payload"])
                continue
            name = b64decode(line.get("name_raw", "")) or line["name"].encode()
            data = Path(os.fsdecode(os.fsencode(layer / "diff") + b"/" + name)).read_bytes()
            assert len(data) == line["size"]
            assert checksum(data).to_bytes(8, "big") == b64decode(line["payload"])
            archive += data
    assert len(archive) == made.size_bytes
    for description in (tmp_path / "split.gz", layer / DRAFT):
        assert b"".join(read(layer, description)) == archive
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        names = set(tar.getnames())
    assert names - many == {
        "a", "a/.wh..wh..opq", "a/b", "a/b/large", "a/b/hole", "a/x\udcff", "same", "third",
        "link", ".wh.removed",
    }  # fmt: skip
    assert (layer / "diff/a/b/hole").stat().st_blocks * 512 < 2_500_000
    assert all((layer / "diff" / name).read_text() == name for name in many)
    assert (layer / "diff/same").stat().st_nlink == 3
    assert (layer / "diff/removed").is_char_device()


def test_headers_are_written_in_parts(tmp_path: Path) -> None:
    upper, layer = tmp_path / "upper", tmp_path / "layer"
    upper.mkdir()
    for number in range(700):
        (upper / str(number)).symlink_to("x" * 4000)
    made = write_layer(upper, layer, lambda _: None)
    payloads = [
        b64decode(json.loads(line)["payload"]) for line in (layer / DRAFT).read_bytes().splitlines()
    ]
    assert sum(map(len, payloads)) == made.size_bytes
    assert max(map(len, payloads)) < 1.1 * CHUNK_BYTES_MAX


def test_links_do_not_lead_out_of_a_layer(tmp_path: Path) -> None:
    layer, secret = tmp_path / "layer", tmp_path / "secret"
    (layer / "diff").mkdir(parents=True)
    secret.write_text("text")
    (layer / "diff/link").symlink_to(secret)
    (layer / DRAFT).write_text('{"type": 1, "name": "link", "size": 4}\n')
    with pytest.raises(FileNotFoundError):
        list(read(layer, layer / DRAFT))
