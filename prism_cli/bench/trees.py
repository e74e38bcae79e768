"""Shell commands that write trees of files as real work does, and that read whole trees.

They need only tools that Debian's base system and BusyBox both have.
"""

import math
import shlex
from typing import Final, NamedTuple

#: With few entries in each directory, as in packages.
_FILES_PER_DIRECTORY: Final = 12
#: Files are made of random lines from a pool, which is cheap. Like installed packages, they can be
#: compressed to about a third, and no two of them are equal.
_WRITE_TEXT: Final = """BEGIN {
    srand(seed)
    for (i = 0; i < 2048; i++) word[i] = sprintf("%x ", rand() * 2147483647)
    for (i = 0; i < files; i++) weights += 1 / (rank + i)
    for (i = 0; i < files; i++) {
        path = int(i % directories) "/" i
        left = 1 + int(bytes / (rank + i) / weights)
        while (left > 0) {
            n = int(rand() * 8192)
            if (!(n in line))
                for (j = 0; j < 24; j++) line[n] = line[n] word[int(rand() * 2048)]
            print substr(line[n], 1, left - 1) >path
            left -= length(line[n]) + 1
        }
        close(path)
    }
}"""


class Tree(NamedTuple):
    """The files that one step writes."""

    name: str
    #: A single file gets random data, which cannot be compressed and is new each time.
    files: int
    size_bytes: int
    #: The sizes of the files follow Zipf's law, from this rank on. 1 gives a few large files.
    first_rank: int = 1

    def write_command(self, parent: str, seed: int, scale: float = 1.0) -> str:
        """Return a command that writes PARENT/NAME. The same seed gives the same text files.

        Args:
            parent: A directory, which is created if it is missing.
            seed: A number below 2**31.
            scale: A factor for the number of files and for their total size.
        """
        files = math.ceil(self.files * scale)
        size_bytes = math.ceil(self.size_bytes * scale)
        directories = math.ceil(files / _FILES_PER_DIRECTORY)
        if self.files == 1:
            write = f"head -c {size_bytes} /dev/urandom >0/0"
        else:
            write = (
                f"awk -v seed={seed} -v files={files} -v directories={directories} "
                f"-v bytes={size_bytes} -v rank={self.first_rank} {shlex.quote(_WRITE_TEXT)}"
            )
        path = shlex.quote(f"{parent}/{self.name}")
        return (
            f"(mkdir -p {path} && cd {path} && seq 0 {directories - 1} | xargs mkdir empty && "
            f"{write} && chmod 750 0/0 && ln -s 0/0 link)"
        )


#: Like the byte code from the first run of a Python test suite.
TEST_RUN: Final = Tree("test-run", 600, 10_000_000, first_rank=20)
#: Like `pip install pandas`, which has a few large libraries.
INSTALL: Final = Tree("install", 4000, 110_000_000)
#: Like a large node_modules.
MANY_FILES: Final = Tree("files", 70_000, 140_000_000, first_rank=500)
#: Like a download, or the checkpoint of a model.
DATA: Final = Tree("data", 1, 1_000_000_000)


def read_command(directory: str) -> str:
    """Return a command that prints one line with a digest of a directory, or "missing".

    The digest covers all names, types, modes, owners, link targets and contents. The command fails
    if it cannot read a file, or lacks a tool.
    """
    path = shlex.quote(directory)
    return (
        f"(test -d {path} || exec echo missing; cd {path} && export LC_ALL=C && "
        "sum=$(command -v cksum || echo md5sum) && "  # cksum is several times faster
        "list=$(find . -exec stat -c '%N %f %u %g' {} + && find . -type f -exec $sum {} +) && "
        'list=$(printf %s "$list" | sort) && printf %s "$list" | $sum)'
    )
