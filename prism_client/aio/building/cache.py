"""The build cache: finds the instructions that an earlier build has already run.

Each instruction has a cache key. The key covers every input of the instruction: the base image, the
earlier instructions, the variables, and the files that are copied.
"""

import hashlib
import json
import os
import stat
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from prism_client.aio.building.context import Context, Source
from prism_client.aio.building.download import is_remote
from prism_client.aio.building.plan import read_mounts
from prism_client.errors import ClientError
from prism_contract.image_names import BUILD_CACHE
from prism_formats.dockerfile.parser import Instruction, copy_words
from prism_formats.dockerfile.words import expand

#: Files are hashed in pieces of this size, so that a large file is never in memory as a whole.
_READ_BYTES: Final = 1 << 20


def reference(key: str) -> str:
    """Return the reference of the cached image for a cache key."""
    return f"{BUILD_CACHE}:{key}"


def next_key(
    key: str,
    step: Instruction,
    settings: Mapping[str, Any],
    variables: Mapping[str, str],
    context: Context,
    key_of: Callable[[str], str],
) -> str:
    """Return the key of an instruction. Blocking: it reads the files that are copied.

    Args:
        key: The cache key of the previous instruction.
        step: The instruction.
        settings: The settings of the image at this point.
        variables: The variables at this point.
        context: The files of the build.
        key_of: Returns the key of another stage or image.

    Raises:
        ClientError: A file does not exist, or only a download can tell whether it has changed.
        OSError: A file cannot be read.
    """
    digest = hashlib.sha256(key.encode())
    run_settings = [settings.get(name) for name in ("User", "WorkingDir", "Shell")]
    parts = [
        step.name,
        step.text,
        step.flags,
        [each.content for each in step.heredocs],
        run_settings,
    ]
    if step.name in ("ADD", "COPY", "RUN", "WORKDIR"):
        parts.append(sorted(variables.items()))
    digest.update(json.dumps(parts).encode())
    for source, source_stage in _sources(step, variables):
        if source_stage:
            digest.update(key_of(source_stage).encode())
        else:
            parents = step.name == "COPY" and step.has_flag("parents")
            for found, path in context.find_paths(source, any_depth=parents):
                digest.update(json.dumps(path).encode())
                _add_files(digest, context.walk(found))
    return digest.hexdigest()


def _sources(step: Instruction, variables: Mapping[str, str]) -> Iterable[tuple[str, str]]:
    """Yield each source path with its stage or image, which is empty for the build context."""
    if step.name in ("ADD", "COPY"):
        for text in copy_words(step)[:-1]:
            if not isinstance(text, str):
                continue
            word = expand(text, variables, step.escape)
            if step.name == "ADD" and is_remote(word):
                if not expand(step.flag("checksum"), variables, step.escape):
                    raise ClientError(f"{word} may have changed")
            else:
                yield word, step.flag("from")
    elif step.name == "RUN":
        for mount in read_mounts(step):
            if mount["type"] == "bind":
                source = expand(mount.get("source", "."), variables, step.escape)
                yield source, mount.get("from", "")


def _add_files(digest: Any, sources: Iterable[Source]) -> None:
    for source in sources:
        path = source.content
        if isinstance(path, bytes):
            continue
        status = path.lstat()
        digest.update(json.dumps([source.name, status.st_mode]).encode())
        if stat.S_ISLNK(status.st_mode):
            digest.update(os.fsencode(os.readlink(path)))
        elif stat.S_ISREG(status.st_mode):
            digest.update(str(status.st_size).encode())
            with path.open("rb", buffering=0) as file:
                while data := file.read(_READ_BYTES):
                    digest.update(data)
