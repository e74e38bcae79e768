"""No number in a header makes a reader go backwards, or work more than the archive's size."""

import bz2
import gzip
import io
import lzma
import runpy
import tarfile
import tracemalloc
from pathlib import Path
from unittest.mock import Mock

import pytest

import prism_client
from prism_cli.docker.tar import read_tar
from prism_client.errors import ClientError
from prism_formats.archive.entry import END, Entry, Kind, encode
from prism_formats.archive.members import TAR_ERRORS, check_archive, read_members
from prism_formats.archive.reader import ArchiveError, ArchiveReader
from tests.rigs.tar_headers import header, pax

MINUS_ONE_BLOCK = (-512).to_bytes(12, signed=True)


def sizes_in(archive: bytes) -> list[int]:
    # The handler fails if the reader loops.
    handler = Mock(write=Mock(side_effect=[None] * 9))
    ArchiveReader(handler).feed(archive)
    return [call.args[0].size for call in handler.begin.call_args_list]


@pytest.mark.parametrize("kind", [b"0", b"x", b"L"])
@pytest.mark.parametrize(
    "size", [b"-0000000001", b"+1", b"1_0", b"0o1", b"8", b"1 1", b"\x001", MINUS_ONE_BLOCK]
)
def test_an_odd_size_is_refused(size: bytes, kind: bytes) -> None:
    with pytest.raises(ArchiveError, match="number"):
        sizes_in(header(size, kind) + END)


@pytest.mark.parametrize("size", [b"11", b"   11 ", b"000000000011", b"\x80" + (9).to_bytes(11)])
def test_the_sizes_of_other_programs_are_read(size: bytes) -> None:
    assert sizes_in(header(size) + END) == [9]


@pytest.mark.parametrize("kind", [b"1", b"5"])
def test_the_size_of_a_link_or_a_directory_hides_no_entry(kind: bytes) -> None:
    assert sizes_in(header(b"1000", kind) + header(b"0") + END) == [0, 0]


@pytest.mark.parametrize(
    "records", [[b"SCHILY.xattr.%d=" % it for it in range(33)], [b"path=" + b"a/" * 2048]]
)
def test_global_records_cannot_make_each_entry_expensive(records: list[bytes]) -> None:
    archive = pax(*records, kind=b"g") + header(b"0") + END
    with pytest.raises(ArchiveError, match="global"):
        sizes_in(archive)
    with pytest.raises(ValueError, match="global"):
        check_archive(io.BytesIO(archive), 1 << 20)


def test_a_small_piece_does_not_copy_the_header_before_it() -> None:
    reader = ArchiveReader(Mock())
    reader.feed(header(b"%o" % 10**6, b"L") + bytes(500_000))
    reader.feed(b"a")  # the buffer grows, with room for more
    tracemalloc.start()
    reader.feed(b"a")
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 400_000


BAD_MEMBERS = {
    "sign": header(b"-0000001000"),
    "base-256": header(MINUS_ONE_BLOCK),
    "long-name": header(MINUS_ONE_BLOCK, b"L") + header(b"0"),
    "sparse": header(MINUS_ONE_BLOCK, b"S"),
    "pax": pax(b"size=-1536") + header(b"0"),
    "extents": pax(b"GNU.sparse.size=9", b"GNU.sparse.map=0,9,0,9") + header(b"0"),
}


@pytest.mark.parametrize("name", BAD_MEMBERS)
def test_tarfile_reads_no_data_twice(name: str) -> None:
    archive = io.BytesIO(gzip.compress(header(b"0") + BAD_MEMBERS[name] + END))
    try:
        check_archive(archive, 1 << 20)
    except TAR_ERRORS:
        return
    # Newer versions of Python take a negative size for the end of the archive.
    archive.seek(0)
    with tarfile.open(fileobj=archive) as opened:
        assert opened.next()
        assert not opened.next()


def test_only_compressions_with_a_magic_number_pass() -> None:
    archive = header(b"0") + END
    for data in (archive, gzip.compress(archive), lzma.compress(archive, preset=0)):
        check_archive(io.BytesIO(data), 1 << 20)
    with pytest.raises(ValueError, match="lzma"):
        check_archive(io.BytesIO(lzma.compress(archive, lzma.FORMAT_ALONE, preset=0)), 1 << 20)
    with pytest.raises(ValueError, match="zstd"):  # Python 3.14 would skip this frame
        check_archive(io.BytesIO(b"\x5f\x2a\x4d\x18" + archive[4:]), 1 << 20)


def test_harbor_gets_no_archive_that_never_ends_or_is_too_large(tmp_path: Path) -> None:
    # An import would need Harbor.
    source = Path(prism_client.__file__).with_name("integrations") / "harbor" / "transfers.py"
    check = runpy.run_path(str(source))["check_unpacked_size"]
    path = tmp_path / "copy.tar.gz"
    path.write_bytes(gzip.compress(header(b"%o" % 102_400) + bytes(102_400) + END))
    check(path, 200_000)
    with pytest.raises(ClientError, match="larger than"):
        check(path, 100_000)
    plain = header(b"0") + END + bytes(100_000)
    cut = gzip.compress(plain)[:-8]
    for data in (gzip.compress(header(b"-0000001000") + END), plain, cut, cut + bytes(8)):
        path.write_bytes(data)
        with pytest.raises(ClientError, match="damaged"):
            check(path, 200_000)


@pytest.mark.parametrize(
    ("kind", "target"),
    [(tarfile.LNKTYPE, "missing/../big"), (tarfile.SYMTYPE, "./" * 3000 + "big")],
    ids=["hard", "symbolic"],
)
def test_harbor_gets_no_links_whose_copies_exceed_the_limit(
    tmp_path: Path, kind: bytes, target: str
) -> None:
    source = Path(prism_client.__file__).with_name("integrations") / "harbor" / "transfers.py"
    check = runpy.run_path(str(source))["check_unpacked_size"]
    big = tarfile.TarInfo("big")
    big.size = 102_400
    link = tarfile.TarInfo("link")
    link.type = kind
    link.linkname = target
    path = tmp_path / "copy.tar.gz"
    path.write_bytes(gzip.compress(big.tobuf() + bytes(big.size) + link.tobuf() + END))
    with pytest.raises(ClientError, match=r"larger than|too long"):
        check(path, 200_000)


def test_a_name_can_begin_like_bzip2() -> None:
    archive = encode(Entry(b"BZh91.txt", Kind.FILE)) + END
    for data in (archive, bz2.compress(archive, 1), bz2.compress(b"") + bz2.compress(archive, 1)):
        members = read_members(io.BytesIO(data), 1 << 20)
        assert [member.name for _, member in members] == ["BZh91.txt"]
        assert b"".join(part.data for part in read_tar(io.BytesIO(data))) == archive
