"""Applies the instructions of a Dockerfile to the configuration of an image."""

import posixpath
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

from prism_contract.limits import MIB
from prism_contract.numerals import parse_decimal, parse_integer
from prism_formats.dockerfile.parser import Instruction
from prism_formats.dockerfile.words import WordError, expand, split_pairs

#: The instructions that `apply` accepts.
INSTRUCTIONS: Final = (
    "CMD", "ENTRYPOINT", "ENV", "EXPOSE", "HEALTHCHECK", "LABEL", "MAINTAINER", "ONBUILD", "SHELL",
    "STOPSIGNAL", "USER", "VOLUME", "WORKDIR",
)  # fmt: skip
_DEFAULT_SHELL: Final = ("/bin/sh", "-c")
#: Docker ignores a host address and a host port in front of the port.
_PORT: Final = re.compile(r"(?:.*:)?([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/(tcp|udp|sctp)?)?")
#: Port numbers have 16 bits. A larger number is refused.
_PORT_MAX: Final = 65535
_DURATION: Final = re.compile(
    r"0|(?:(?:[0-9]{1,9}\.?|[0-9]{0,9}\.[0-9]{1,9})(?:h|ms|us|ns|m|s)){1,9}"
)
#: Docker cannot read a configuration with a longer duration.
_DURATION_MAX_NS: Final = 2**63 - 1
#: The signal names of Linux. They are listed here because the client may run on another system.
_SIGNAL: Final = re.compile(
    r"0*[1-9][0-9]*|(?:SIG)?(?:ABRT|ALRM|BUS|CH?LD|CONT|FPE|HUP|ILL|INT|IOT?|KILL|PIPE|POLL|PROF|PWR"
    r"|QUIT|SEGV|STKFLT|STOP|SYS|TERM|TRAP|TSTP|TTIN|TTOU|URG|USR[12]|VTALRM|WINCH|XCPU|XFSZ"
    r"|RTMIN(?:\+[0-9]{1,2})?|RTMAX(?:-[0-9]{1,2})?)"
)
_COUNT: Final = re.compile(r"[0-9]{1,9}")
#: Maximum size of a configuration as JSON. Agents refuse images with a larger configuration.
CONFIG_BYTES_MAX: Final = 1 * MIB
_UNITS: Final = {"h": 3600e9, "m": 60e9, "s": 1e9, "ms": 1e6, "us": 1e3, "ns": 1.0}
_CHECK_OPTIONS: Final = {
    "interval": "Interval",
    "timeout": "Timeout",
    "start-period": "StartPeriod",
    "start-interval": "StartInterval",
}


@dataclass
class Budget:
    """What instructions may still produce. Variables and ranges make much of a short line."""

    characters: int = CONFIG_BYTES_MAX
    ports: int = 2 * _PORT_MAX


def environment(config: dict[str, Any]) -> dict[str, str]:
    """Return the environment variables of a configuration."""
    pairs = (text.partition("=") for text in config.get("Env") or ())
    return {name: value for name, _, value in pairs}


def shell(config: dict[str, Any]) -> list[str]:
    """Return the program that runs commands in the shell form."""
    return list(config.get("Shell") or _DEFAULT_SHELL)


def apply(
    config: dict[str, Any],
    changes: Iterable[Instruction],
    variables: dict[str, str] | None = None,
    budget: Budget | None = None,
) -> None:
    """Change the configuration of an image, which is the part `config` of its JSON file.

    Args:
        config: The configuration.
        changes: The instructions, in their order.
        variables: The ARG values, which override the variables of the image. An ENV instruction
            removes the names that it sets from this dictionary.
        budget: Limits the sum of several calls. By default, each call has its own.

    Raises:
        DockerfileError: An instruction is invalid, or does not change a configuration. Or the
            configuration is too large.
    """
    has_command = False
    remaining = budget or Budget()
    arguments = {} if variables is None else variables

    def value(text: str) -> str:
        found = expand(text, words, change.escape)
        remaining.characters -= len(found)
        if remaining.characters < 0:
            raise WordError(f"the configuration would have more than {CONFIG_BYTES_MAX >> 20} MiB")
        return found

    for change in changes:
        words = {**environment(config), **arguments}
        try:
            _apply(config, change, value, arguments, remaining)
        except WordError as error:
            raise change.error(error.message) from None
        if change.name == "ENTRYPOINT" and not has_command:
            # The base image's command was meant for the base image's entrypoint.
            config.pop("Cmd", None)
        has_command |= change.name == "CMD"


def _apply(
    config: dict[str, Any],
    change: Instruction,
    value: Callable[[str], str],
    arguments: dict[str, str],
    budget: Budget,
) -> None:
    text = change.text
    if not text and change.name not in ("CMD", "ENTRYPOINT"):
        raise change.error("it needs a value")
    match change.name:
        case "CMD" | "ENTRYPOINT":
            command = change.list_or_none
            key = "Cmd" if change.name == "CMD" else "Entrypoint"
            config[key] = [*shell(config), text] if command is None else command
        case "ENV":
            pairs = {value(name): value(each) for name, each in split_pairs(text, change.escape)}
            if "" in pairs:
                raise change.error("the name of a variable is empty")
            for name in pairs:
                arguments.pop(name, None)
            merged = {**environment(config), **pairs}
            config["Env"] = [f"{name}={each}" for name, each in merged.items()]
        case "LABEL":
            pairs = {value(name): value(each) for name, each in split_pairs(text, change.escape)}
            config["Labels"] = {**(config.get("Labels") or {}), **pairs}
        case "MAINTAINER":
            config["Labels"] = {**(config.get("Labels") or {}), "maintainer": text}
        case "EXPOSE":
            config["ExposedPorts"] = config.get("ExposedPorts") or {}
            for word in (word for each in text.split() for word in value(each).split()):
                config["ExposedPorts"] |= _read_ports(change, word, budget)
        case "VOLUME":
            listed = change.list_or_none
            paths = text.split() if listed is None else listed
            volumes: dict[str, Any] = {value(path): {} for path in paths}
            if not volumes or "" in volumes:
                raise change.error("a path is empty")
            config["Volumes"] = {**(config.get("Volumes") or {}), **volumes}
        case "USER":
            config["User"] = value(text)
        case "WORKDIR":
            path = value(text)
            config["WorkingDir"] = path if path.startswith("/") else resolve(config, path)
        case "STOPSIGNAL":
            config["StopSignal"] = value(text)
            if not _SIGNAL.fullmatch(config["StopSignal"].upper()):
                raise change.error("use the name or the number of a signal, such as SIGTERM")
        case "SHELL":
            if not change.list_or_none:
                raise change.error('use the form ["PROGRAM", "ARGUMENT"]')
            config["Shell"] = change.list_or_none
        case "ONBUILD":
            if text.split(maxsplit=1)[0].upper() in ("FROM", "MAINTAINER", "ONBUILD"):
                raise change.error("FROM, MAINTAINER and ONBUILD cannot follow it")
            config["OnBuild"] = [*(config.get("OnBuild") or ()), text]
        case "HEALTHCHECK":
            config["Healthcheck"] = _health_check(change)
        case _:
            raise change.error(f"it is none of {', '.join(INSTRUCTIONS)}")


def resolve(config: dict[str, Any], path: str) -> str:
    """Return the absolute form of a path that is relative to the working directory."""
    joined = posixpath.join("/", config.get("WorkingDir") or "/", path)
    return "/" + posixpath.normpath(joined).lstrip("/")


def _read_ports(change: Instruction, word: str, budget: Budget) -> dict[str, Any]:
    """Return the `ExposedPorts` for a word such as 80, 53/udp or 7000-7010."""
    found = _PORT.fullmatch(word.lower())
    first, last = map(parse_integer, (found[1], found[2] or found[1])) if found else (1, 0)
    if not found or not first <= last <= _PORT_MAX:
        raise change.error("use PORT, PORT/tcp, PORT/udp or FIRST-LAST")
    budget.ports -= last - first + 1
    if budget.ports < 0:
        raise change.error(f"the instructions name more than {Budget.ports:,} ports in total")
    protocol = found[3] or "tcp"
    return {f"{port}/{protocol}": {} for port in range(first, last + 1)}


def _health_check(change: Instruction) -> dict[str, Any]:
    kind, text = [*change.text.split(maxsplit=1), ""][:2]
    if kind.upper() == "NONE" and not text:
        return {"Test": ["NONE"]}
    command = Instruction(change.name, text, change.line).list_or_none
    if kind.upper() != "CMD" or not text or command == []:
        raise change.error("use HEALTHCHECK [OPTIONS] CMD COMMAND, or HEALTHCHECK NONE")
    # With `CMD-SHELL`, the command runs in the shell that the image configures.
    check: dict[str, Any] = {"Test": ["CMD-SHELL", text] if command is None else ["CMD", *command]}
    for name, given in change.flags:
        if name == "retries" and _COUNT.fullmatch(given):
            check["Retries"] = parse_integer(given)
        elif name in _CHECK_OPTIONS and _DURATION.fullmatch(given):
            check[_CHECK_OPTIONS[name]] = _nanoseconds(given)
            if 0 < _nanoseconds(given) < _UNITS["ms"]:
                raise change.error(f"--{name}={given} is too short: use at least 1ms")
            if _nanoseconds(given) > _DURATION_MAX_NS:
                raise change.error(f"--{name}={given} is too long: use at most 292 years")
        else:
            raise change.error(f"--{name}={given} is invalid: use a time such as 30s, or a number")
    return {name: each for name, each in check.items() if each}


def _nanoseconds(text: str) -> int:
    parts = re.findall(r"([0-9.]+)(h|ms|us|ns|m|s)", text)
    return round(sum(parse_decimal(number) * _UNITS[unit] for number, unit in parts))
