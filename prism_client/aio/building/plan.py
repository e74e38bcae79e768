"""Splits a Dockerfile into stages, and finds the stages that the target needs."""

import csv
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from prism_contract.names import shorten
from prism_contract.numerals import is_integer
from prism_formats.dockerfile.parser import DockerfileError, Instruction, copy_words
from prism_formats.dockerfile.words import WordError, expand, split

_PLATFORM: Final = re.compile(r"\$\{?(?:BUILD|TARGET)(?:ARCH|OS|PLATFORM|VARIANT)")
_ARCHITECTURE_ALIASES: Final = {"aarch64": "arm64", "x86-64": "amd64", "x86_64": "amd64"}
_STAGE_NAME: Final = re.compile(r"[a-z][-a-z0-9_.]*")
_FLAGS: Final = {
    "ADD": ("checksum", "chmod", "chown", "exclude", "keep-git-dir", "link", "unpack"),
    "COPY": ("chmod", "chown", "exclude", "from", "link", "parents"),
    "FROM": ("platform",),
    "HEALTHCHECK": ("interval", "retries", "start-interval", "start-period", "timeout"),
    "RUN": ("mount", "network", "security"),
}
#: Options that need no value (`_SWITCHES`), and options that can be repeated (`_LISTS`).
_SWITCHES: Final = ("keep-git-dir", "link", "parents", "unpack")
_LISTS: Final = ("exclude", "mount")
#: The keys of `--mount`, and their aliases.
_MOUNT_KEYS: Final = (
    "env", "from", "gid", "id", "mode", "required", "ro", "rw", "sharing", "size", "source",
    "target", "type", "uid",
)  # fmt: skip
_MOUNT_ALIASES: Final = {
    "destination": "target",
    "dst": "target",
    "readonly": "ro",
    "readwrite": "rw",
    "src": "source",
}


@dataclass(slots=True)
class Stage:
    """A stage: FROM and the instructions up to the next one.

    Attributes:
        start: The FROM instruction.
        name: The stage's name in lower case, or empty.
        image: The image that it starts from, such as debian:12 or scratch.
        parent: The stage that it starts from, or None if it starts from an image.
        arguments: The ARGs before the first FROM, with their values.
        steps: The other instructions.
        uses: The number of references to this stage from other stages.
    """

    start: Instruction
    name: str
    image: str
    parent: "Stage | None"
    arguments: Mapping[str, str]
    steps: list[Instruction] = field(default_factory=list)
    uses: int = 0


def needs_platform(instructions: Iterable[Instruction]) -> bool:
    """Return whether the names of images or stages depend on the platform, such as $TARGETARCH."""
    return any(
        each.name in ("ARG", "FROM") and _PLATFORM.search(f"{each.flag('platform')} {each.text}")
        for each in instructions
    )


def matches_platform(wanted: str, actual: str) -> bool:
    """Return whether a `--platform`, such as linux/x86_64 or amd64, means the platform OS/ARCH."""
    names = wanted.lower().split("/")[:2]
    return all(_ARCHITECTURE_ALIASES.get(name, name) in actual.split("/") for name in names)


def make_plan(
    instructions: list[Instruction],
    target: str,
    given: Mapping[str, str],
    platform: Mapping[str, str] | None = None,
) -> tuple[list[Stage], dict[str, Stage]]:
    """Return the stages to build, the last of which is the result, and all stages by name.

    Args:
        instructions: The Dockerfile.
        target: Name or number of the stage to build. If empty, the last stage in the file.
        given: Values for ARGs, which override those in the file.
        platform: The ARGs that are always defined.

    Raises:
        DockerfileError: The Dockerfile is invalid, or has no stage `target`.
    """
    stages: list[Stage] = []
    by_name: dict[str, Stage] = {}
    arguments: dict[str, str] = dict(platform or {})
    for each in instructions:
        check_step(each)
        if each.name == "FROM":
            stage = _start(each, by_name, dict(arguments))
            by_name[str(len(stages))] = stage
            if stage.name:
                by_name[stage.name] = stage
            stages.append(stage)
        elif stages:
            stages[-1].steps.append(each)
        elif each.name == "ARG":
            arguments.update(read_argument(each, arguments, given))
        else:
            raise each.error("the first instruction must be FROM")
    if not stages:
        raise DockerfileError("the Dockerfile has no FROM")
    last = by_name.get(target.lower()) if target else stages[-1]
    if last is None:
        raise DockerfileError(f"target: there is no stage {shorten(target)}")
    needed = {id(last)}
    numbers = {id(stage): number for number, stage in enumerate(stages)}
    for stage in reversed(stages):
        if id(stage) in needed:
            for step, other in _needed_by(stage, by_name):
                if numbers[id(other)] >= numbers[id(stage)]:
                    raise step.error("it can only use a stage that comes before this one")
                needed.add(id(other))
                other.uses += 1
    return [stage for stage in stages if id(stage) in needed], by_name


def check_step(step: Instruction) -> None:
    """Validate an instruction before the build starts. Checks that need variables come later.

    Raises:
        DockerfileError: An option or a word is wrong.
    """
    if step.name not in _FLAGS and step.text.startswith("--"):
        raise step.error("it has no options")
    seen = set()
    for name, value in step.flags:
        if name not in _FLAGS[step.name]:
            raise step.error(f"{shorten(f'--{name}')} is not supported")
        if name in seen and name not in _LISTS:
            raise step.error(f"--{name} can be used only once")
        if not value and name not in _SWITCHES:
            raise step.error(f"--{name} needs a value: use --{name}=VALUE")
        if name in _SWITCHES and value.lower() not in ("", "true", "false"):
            raise step.error(f"--{name} must be true or false")
        seen.add(name)
    if not step.text and step.name not in ("CMD", "ENTRYPOINT", "RUN"):
        raise step.error("it needs a value")
    if step.name in ("ADD", "COPY"):
        words = copy_words(step)
        if len(words) < 2 or not isinstance(words[-1], str):
            raise step.error("it needs a source and a destination")
    if any("$" in name for name in _sources(step)):
        raise step.error("`from` cannot have variables: add a stage with FROM $NAME, and use that")


def read_argument(
    argument: Instruction, known: Mapping[str, str], given: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables that an ARG sets. A name without any value is left out.

    Args:
        argument: The instruction.
        known: Variables for its default values.
        given: Values that override the defaults.
    """
    values = {}
    for word in split(argument.text, argument.escape):
        name, equals, default = word.partition("=")
        if name in given:
            values[name] = given[name]
        elif equals:
            try:
                values[name] = expand(default, {**known, **values}, argument.escape)
            except WordError as error:
                raise argument.error(error.message) from None
    return values


def read_mounts(step: Instruction) -> list[dict[str, str]]:
    """Return the options of each `--mount` of a RUN."""
    mounts = []
    for name, value in step.flags:
        if name == "mount":
            try:
                pairs = [option.partition("=") for option in next(csv.reader([value]))]
            except csv.Error as error:
                raise step.error(f"--mount: {error}") from None
            mount = {_MOUNT_ALIASES.get(key.lower(), key.lower()): text for key, _, text in pairs}
            for key in mount.keys() - set(_MOUNT_KEYS):
                raise step.error(f"--mount: {shorten(key)} is not supported")
            mounts.append({**mount, "type": mount.get("type", "bind").lower()})
    return mounts


def _start(start: Instruction, by_name: Mapping[str, Stage], arguments: dict[str, str]) -> Stage:
    words = split(start.text, start.escape)
    if len(words) not in (1, 3) or (len(words) == 3 and words[1].upper() != "AS"):
        raise start.error("use FROM IMAGE [AS NAME]")
    try:
        image = expand(words[0], arguments, start.escape)
    except WordError as error:
        raise start.error(error.message) from None
    if not image:
        raise start.error(f"{words[0]} is empty: give the ARG a value")
    name = words[2].lower() if len(words) == 3 else ""
    if name and not _STAGE_NAME.fullmatch(name):
        raise start.error("the name of a stage begins with a letter, and has no symbols but - _ .")
    parent = None if is_integer(image) else by_name.get(image.lower())
    return Stage(start, name, image, parent, arguments)


def _sources(step: Instruction) -> list[str]:
    """Return the stages and images whose files an instruction uses."""
    names = [step.flag("from"), *(mount.get("from", "") for mount in read_mounts(step))]
    return [name for name in names if name]


def _needed_by(stage: Stage, by_name: Mapping[str, Stage]) -> Iterator[tuple[Instruction, Stage]]:
    if stage.parent is not None:
        yield stage.start, stage.parent
    for step in stage.steps:
        for source in _sources(step):
            if source.lower() in by_name:
                yield step, by_name[source.lower()]
            elif is_integer(source):
                raise step.error(f"there is no stage {shorten(source)}")
