"""Translates the steps of a template into a Dockerfile."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from prism_client.aio.building.packing import HIDDEN
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten, validate_user
from prism_formats.dockerfile.words import quote
from prism_gateway.e2b.fields import get_flag, get_list, get_text
from prism_gateway.e2b.templates.labels import LABEL, Details, write_label
from prism_gateway.e2b.users import HOME, LOCKED, SUDOERS, USER

#: The directory for uploaded files during a build. Images do not get this directory.
_UPLOADS: Final = f"{HIDDEN}/uploads"
_HASH: Final = re.compile(r"[0-9a-f]{64}")
_VARIABLE: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]*")
_MODE: Final = re.compile(r"[0-7]{3,4}")
_OWNER: Final = re.compile(r"[A-Za-z0-9._-]{1,64}(:[A-Za-z0-9._-]{1,64})?")
#: A template with more steps is refused.
_STEPS_MAX: Final = 1000
#: The title of a step is truncated to this many characters.
_TITLE_MAX: Final = 200
#: Adds the user, unless the image has it, with the first free user id.
_ADD_USER: Final = f"""\
grep -q '^{USER}:' /etc/passwd && exit
id=1000
while grep -q "^[^:]*:[^:]*:$id:" /etc/passwd /etc/group; do id=$((id + 1)); done
echo "{USER}:{LOCKED}:$id:$id::{HOME}:/bin/bash" >> /etc/passwd
echo "{USER}:x:$id:" >> /etc/group
mkdir -p {HOME}
chown $id:$id {HOME}
mkdir -p /etc/sudoers.d
echo "{SUDOERS}" > /etc/sudoers.d/{USER}
chmod 440 /etc/sudoers.d/{USER}
"""
#: Copies uploaded files. Its arguments are their directory, the source, the destination, the owner
#: and the permissions, which can be empty. Names with wildcards stand for several files. As in
#: E2B's SDK, and unlike in the shell's own expansion, a wildcard also matches a leading dot.
_COPY: Final = """\
set -eu
source=$2 target=$3 owner=$4 mode=$5
case $target in /*) ;; *) target=$PWD/$target ;; esac
cd "$1"
set -- .
rest=$source/
while [ -n "$rest" ]; do
    name=${rest%%/*} rest=${rest#*/}
    case $name in '' | .) continue ;; esac
    for each do
        shift
        for inner in "$each"/* "$each"/.[!.]* "$each"/..?*; do
            case ${inner##*/} in $name | "$name")
                if [ -e "$inner" ] || [ -L "$inner" ]; then set -- "$@" "$inner"; fi
            esac
        done
    done
done
[ $# != 0 ] || { echo "$source: no such file" >&2; exit 1; }
chown -hR "$owner" "$@"
[ -z "$mode" ] || chmod -R "$mode" "$@"
make() { [ -d "$1/" ] || { make "${1%/*}"; mkdir -p "$1"; chown "$owner" "$1"; }; }
for each do
    if [ -d "$each" ] && [ ! -L "$each" ]; then
        make "${target%/}"
        for inner in "$each"/* "$each"/.[!.]* "$each"/..?*; do
            if [ -e "$inner" ] || [ -L "$inner" ]; then cp -a "$inner" "$target"; fi
        done
    else
        make "${target%/*}"
        [ $# = 1 ] || make "${target%/}"
        cp -a "$each" "$target"
    fi
done
"""


@dataclass(frozen=True, slots=True)
class Recipe:
    """How to build a template.

    Attributes:
        dockerfile: The Dockerfile.
        steps: The number of the step for each line of the Dockerfile. 0 is the base image.
        titles: The title of each step in the build's output.
        files: Hashes of the archives that it needs.
        uses_cache: Whether cached results of earlier builds may be reused.
    """

    dockerfile: str
    steps: Sequence[int]
    titles: Sequence[str]
    files: frozenset[str]
    uses_cache: bool

    def step_of(self, line: int) -> int:
        """Return the step to which a line of the Dockerfile belongs."""
        return self.steps[line - 1] if 0 < line <= len(self.steps) else 0


def make_recipe(
    image: str, fields: Mapping[str, Any], details: Details, directory: str = ""
) -> Recipe:
    """Return how to build a template.

    Args:
        image: The image to start from.
        fields: The request of E2B's SDK, with the steps.
        details: The properties for the label of the new image.
        directory: The working directory of the template to start from; empty means that it has
            none.

    Raises:
        InvalidArgumentError: A step is invalid, or not supported.
    """
    steps = fields.get("steps") or []
    if not isinstance(steps, list) or len(steps) > _STEPS_MAX:
        raise InvalidArgumentError(f"steps: must be a list with up to {_STEPS_MAX} steps")
    writer = _Writer()
    titles = [""]
    writer.add(0, "FROM", image)
    writer.add(0, "USER", "root")
    writer.run(0, ["/bin/sh", "-c", _ADD_USER])
    writer.add(0, "USER", USER)
    writer.add(0, "WORKDIR", quote(directory) if directory else HOME)
    uses_cache = not get_flag(fields, "force")
    for number, step in enumerate(steps, 1):
        try:
            if not isinstance(step, dict):
                raise InvalidArgumentError("must be an object")
            # The builder cannot disable the cache for a single step.
            if get_flag(step, "force"):
                uses_cache = False
            arguments = get_list(step, "args")
            title = " ".join([get_text(step, "type"), *arguments])
            titles.append(" ".join(title.split())[:_TITLE_MAX])
            writer.translate(number, get_text(step, "type"), arguments, get_text(step, "filesHash"))
        except InvalidArgumentError as error:
            raise InvalidArgumentError(
                f"steps: step {number}: {error.message}", field="steps"
            ) from None
    has_directory = bool(directory) or any(step["type"] == "WORKDIR" for step in steps)
    details = msgspec.structs.replace(details, has_directory=has_directory)
    writer.add(len(steps), "LABEL", f'{LABEL}="{write_label(details)}"')
    return Recipe(
        "\n".join(writer.lines), writer.steps, titles, frozenset(writer.files), uses_cache
    )


def check_hash(files_hash: str) -> None:
    """Check the hash of uploaded files, which is the name of their archive.

    Raises:
        InvalidArgumentError: The text is not a hash.
    """
    if not _HASH.fullmatch(files_hash):
        raise InvalidArgumentError("filesHash: must be a SHA-256 in hexadecimal digits")


class _Writer:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.steps: list[int] = []
        self.files: set[str] = set()
        self._user = USER

    def add(self, step: int, name: str, text: str) -> None:
        if len(text.splitlines()) != 1:
            raise InvalidArgumentError(f"{name}: the text is empty, or has several lines")
        self.lines.append(f"{name} {text}")
        self.steps.append(step)

    def run(self, step: int, command: Sequence[str]) -> None:
        self.add(step, "RUN", json.dumps(command))

    def translate(self, step: int, kind: str, arguments: list[str], files_hash: str) -> None:
        """Add the instructions for a step."""
        match kind, arguments:
            case "RUN", [command, *rest] if len(rest) < 2:
                user = validate_user(rest[0], "user") if rest and rest[0] else self._user
                with self._as_user(step, user):
                    self.run(step, ["/bin/bash", "-l", "-c", command])
            case "COPY", [source, target, *rest] if len(rest) < 3:
                owner, mode = [*rest, "", ""][:2]
                self._copy(step, files_hash, source, target, owner or self._user, mode)
            case "ENV", [_, _, *_] if len(arguments) % 2 == 0:
                for name, value in zip(arguments[::2], arguments[1::2], strict=True):
                    if not _VARIABLE.fullmatch(name):
                        raise InvalidArgumentError(f"{shorten(name)} is not a valid variable name")
                    self.add(step, "ENV", f"{name}={_with_variables(value)}")
            case "WORKDIR", [path]:
                self.add(step, "WORKDIR", _with_variables(path))
            case "USER", [name]:
                self._user = validate_user(name, "user")
                self.add(step, "USER", self._user)
            case _:
                raise InvalidArgumentError(f"{shorten(kind)}: is not supported, or lacks arguments")

    @contextmanager
    def _as_user(self, step: int, user: str) -> Iterator[None]:
        if user != self._user:
            self.add(step, "USER", user)
        yield
        if user != self._user:
            self.add(step, "USER", self._user)

    def _copy(
        self, step: int, files_hash: str, source: str, target: str, owner: str, mode: str
    ) -> None:
        check_hash(files_hash)
        if not _OWNER.fullmatch(owner) or (mode and not _MODE.fullmatch(mode)):
            raise InvalidArgumentError(
                "COPY: use an owner such as user:group, and a mode like 0644"
            )
        if source.startswith("/") or ".." in source.split("/"):
            raise InvalidArgumentError(f"COPY: {shorten(source)} is outside of the build's files")
        if "**" in source.split("/"):
            # The shell has no recursive wildcard. The archive contains only the matching files, so
            # copy the whole directory before the first wildcard.
            source = re.split(r"[*?\[{]", source)[0].rpartition("/")[0]
        self.files.add(files_hash)
        directory = f"{_UPLOADS}/{files_hash}"
        with self._as_user(step, "root"):
            # No instruction may stand between these two: its cached image would lack the files.
            self.add(step, "ADD", json.dumps([files_hash, f"{directory}/"]))
            self.run(step, ["/bin/sh", "-c", _COPY, "copy", directory, source, target, owner, mode])


def _with_variables(text: str) -> str:
    """Quote text for a Dockerfile, but let $variables expand, as in E2B."""
    return quote(text).replace("\\$", "$")
