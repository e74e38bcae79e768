"""The commands and options that the pages show exist."""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from docs import generate
from tests.unit.pages import PAGES, ROOT

PROGRAMS = {
    "prismctl": generate.app,
    "prismd": generate.control_command,
    "prism-agent": generate.agent_command,
    "prism-gateway": generate.gateway_command,
}
#: A program with its arguments, up to what ends a command in a shell.
CALL = re.compile(rf"(?:^ *|\(|[$|;&] |-- )({'|'.join(PROGRAMS)}) ([^|;&#)\n]*)", re.M)
#: The arguments of these commands, after which the options are those of another program.
RUNS_A_PROGRAM = {"exec": 2, "run": 1}
#: The end of the options, and options of Dockerfile instructions.
NOT_OUR_OPTIONS = {"--", "--checksum", "--chmod", "--chown", "--security"}


def problems(text: str) -> Iterator[str]:
    pieces = re.findall(r"```(.*?)```|`([^`]+)`", text.replace("\\\n", " "), re.S)
    code = "\n".join(block or " ".join(span.split()) for block, span in pieces)
    for program, arguments in CALL.findall(code):
        if problem := check(PROGRAMS[program], re.sub(r"'.*?'|\".*?\"", "x", arguments).split()):
            yield f"{program} {arguments.strip()}: {problem}"


def check(command: click.Command, words: list[str]) -> str:
    """Return the first of some words that is neither a command nor an option."""
    context = click.Context(command)
    rest = iter(words)
    positionals = 0
    options = options_of(command)
    for word in rest:
        if word == "--" or positionals == RUNS_A_PROGRAM.get(command.name or ""):
            break
        if word.startswith("--"):
            name, has_value, _ = word.partition("=")
            if name not in options:
                return f"there is no option {name}"
            if options[name] and not has_value:
                next(rest, None)
        elif word.startswith("-"):
            if options.get(word):
                next(rest, None)
        elif isinstance(command, click.Group) and word.islower():
            default = command.get_command(context, getattr(command, "default", ""))
            if (found := command.get_command(context, word) or default) is None:
                return f"there is no command {word}"
            command = found
            options = options | options_of(found)
        else:
            positionals += 1
    return ""


def options_of(command: click.Command) -> dict[str, bool]:
    """Return the names of the options, each with whether it takes a value."""
    return {
        name: not (option.is_flag or option.count)
        for option in command.get_params(click.Context(command))
        if isinstance(option, click.Option)
        for name in (*option.opts, *option.secondary_opts)
    }


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_the_commands_on_a_page_exist(page: Path) -> None:
    assert not list(problems(page.read_text(encoding="utf-8")))


def all_options(command: click.Command) -> set[str]:
    """Return the options of a command, and of all commands below it."""
    context = click.Context(command)
    found = set(options_of(command))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            found |= all_options(below)
    return found


def test_commands_and_options_without_their_program_exist() -> None:
    """Sentences say `sandbox stop` or `--all-nodes`, and leave out `prismctl`."""
    text = "".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/sandboxes/*.md"))
    prose = re.sub(r"```.*?```", "", text, flags=re.S)
    spans = re.findall(r"`([^`]+)`", prose)
    commands = generate.app.list_commands(click.Context(generate.app))
    calls = [f"`prismctl {each}`" for each in spans if each.split()[0] in commands]
    assert not list(problems(" ".join(calls)))
    options = {re.split("[ =]", each)[0] for each in spans if each.startswith("--")}
    known = all_options(generate.app) | all_options(generate.agent_command)
    assert options <= known | NOT_OUR_OPTIONS


def test_a_wrong_command_or_option_is_found() -> None:
    text = "`prismctl --project a node list-all`, `prismctl exec web ls --all`\n"
    text += "```\nprismd --nam=a\n```"
    assert list(problems(text)) == [
        "prismctl --project a node list-all: there is no command list-all",
        "prismd --nam=a: there is no option --nam",
    ]
