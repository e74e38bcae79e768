"""If Prism accepts the header of a file, GNU tar accepts it too, and reads the same values.

An input is a header block, and then pax records as lines of KEY=VALUE. Prism may refuse more than
GNU tar does. The target `archive` covers other types of entries, and sequences of entries.
"""

import contextlib
import functools
import os
import re
import stat
import subprocess
import time
from unittest.mock import Mock

from prism_formats.archive.entry import BLOCK, END, Entry, Kind, encode, padding
from prism_formats.archive.reader import ArchiveError, ArchiveReader

_RECORD = re.compile(rb"^(path|size|uid|gid|mtime)=(.+)", re.MULTILINE)
_LIST = ("tar", "-tvPf-", "--numeric-owner", "--utc", "--full-time", "--quoting-style=literal")
_LISTED = re.compile(rb".(\S{9}) (\d+)/(\d+) +(\d+) (\S+(?: \d\d:\d\d:\d\d)?)\S* (.*)\n", re.DOTALL)
#: The messages that are no difference. The file's data is missing on purpose. Prism checks the
#: range of owners later, when it writes the file. It reads a blank field as 0, as Go does.
_EXPECTED = re.compile(
    rb"Unexpected EOF|not recoverable|lone zero block|Exiting with failure|Substituting"
    rb"|(?P<no_value>out of [ug]id_t range|[ug]id=\d+ is out of range|Blanks in header)"
)


def _header(block: bytes, kind: bytes) -> bytes:
    """Return a header with this type, and a correct checksum."""
    block = block[:148] + b" " * 8 + kind + block[157:]
    return block[:148] + b"%07o\0" % sum(block) + block[156:]


def _archive(data: bytes) -> bytes:
    pairs = dict(_RECORD.findall(data[BLOCK:])).items()
    records = b"".join(b"%05d %b=%b\n" % (len(key + it) + 8, key, it) for key, it in pairs)
    extended = _header(encode(Entry(b"pax", Kind.FILE, size=len(records))), b"x")
    header = _header(data[:BLOCK].ljust(BLOCK, b"\0"), b"0")
    return extended + records + padding(len(records)) + header + END


@functools.cache
def _has_gnu_tar() -> bool:
    return (
        b"GNU tar" in subprocess.run(["tar", "--version"], capture_output=True, check=False).stdout
    )


def run(data: bytes) -> None:
    archive = _archive(data)
    handler = Mock()
    with contextlib.suppress(ArchiveError):
        ArchiveReader(handler).feed(archive)
    if handler.begin.called and _has_gnu_tar():
        _compare(handler.begin.call_args.args[0], archive)


def _compare(entry: Entry, archive: bytes) -> None:
    environment = {"PATH": os.environ["PATH"], "LC_ALL": "C"}
    done = subprocess.run(_LIST, input=archive, capture_output=True, env=environment, check=False)
    for line in done.stderr.splitlines():
        expected = _EXPECTED.search(line)
        assert expected, (entry, line)
        if expected["no_value"]:
            return
    listed = _LISTED.fullmatch(done.stdout)
    assert listed, (entry, done)
    mode, uid, gid, size, modified, path = listed.groups()
    assert mode.decode() == stat.filemode(entry.mode)[1:]
    assert int(uid) == entry.uid
    assert int(gid) == entry.gid
    assert int(size) == entry.size or entry.kind is Kind.DIRECTORY
    assert path.lstrip(b" ") == entry.path.lstrip(b" "), (entry, path)
    if 0 < entry.modified_ns < 2**63 - 1:  # Prism clamps later times
        assert modified.decode() == time.strftime("%F %T", time.gmtime(entry.modified_ns // 10**9))
