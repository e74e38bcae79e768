"""Makes commands of `prismctl` from functions, and gives each of them the global options."""

import inspect
import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from enum import Enum
from functools import cache, wraps
from typing import Any, Final

import click
import typer
from typer.core import TyperCommand

from prism_cli.global_options import GLOBAL_OPTIONS, merge_settings
from prism_cli.settings import Settings
from prism_contract.numerals import is_integer

#: Commands that end with the exit status of a command in a sandbox.
STATUS_COMMANDS: Final = frozenset({"attach", "exec", "run", "shell"})
#: The exit status of these commands if Prism fails or an option is invalid. The statuses 1 and 2
#: would be ambiguous, because the command in the sandbox can also return them. `docker run` and
#: `podman run` use 125 in the same way.
EXIT_PRISM_FAILED: Final = 125
#: The help omits maximums of this size or larger, because they only prevent protocol overflow.
_HIDDEN_MAXIMUM_THRESHOLD: Final = 2**31 - 1
#: Commands whose arguments can be sandboxes of other regions, such as west/web.
_SANDBOX_MODULES: Final = (
    "prism_cli.sandbox.",
    "prism_cli.snapshot.saving",
    "prism_cli.history.",
    "prism_cli.image.sharing",
)
_REMOTE_PATH: Final = re.compile(r"(?:([a-z0-9-]+)/)?([a-z0-9-]+:.*)", re.DOTALL)
_NAME: Final = re.compile(r"(?:([a-z0-9-]+)/)?([a-z0-9-]+)")
#: For each parameter, the pattern that finds NAME or REGION/NAME in its value.
_REFERENCES: Final = {
    "name": _NAME,
    "name_option": _NAME,
    "names": _NAME,
    "sources": _REMOTE_PATH,
    "destination": _REMOTE_PATH,
}
#: The key under which click's `Context.meta` stores the command line that runs in the sandbox.
_ARGV: Final = "prism_cli.argv"
#: The commands by module and name. typer inspects a command's parameters only when it is used.
_definitions: Final[dict[tuple[str, str], typer.Typer]] = {}


class CommandLine(Enum):
    """How a command takes a command line for the sandbox."""

    #: After the arguments of prismctl, with or without `--`.
    REQUIRED = "COMMAND [ARG]..."
    #: Like REQUIRED, but the command line can be missing.
    OPTIONAL = "[COMMAND [ARG]...]"
    #: After `--`, because the arguments of prismctl are optional too.
    AFTER_DASHES = "[-- ARG...]"


def command(
    name: str,
    *,
    examples: Sequence[str],
    takes: CommandLine | None = None,
    common: Sequence[str] = (),
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Define a command. `prism_cli/app.py` assigns it to a command group.

    The function's first parameter receives the Settings, and its docstring is the help text. A
    PrismError is printed as one line on standard error. The exit status is then 1, or 2 for an
    invalid value. The commands in `STATUS_COMMANDS` use 125 in both cases.

    Args:
        name: The name of the command.
        examples: Command lines to show in the help.
        takes: How the command accepts a command line for the sandbox, or None if it accepts none.
            The function receives the command line as `argv`.
        common: The options that most users need. The help shows them first.
    """

    def define(function: Callable[..., None]) -> Callable[..., None]:
        @wraps(function)
        def call(context: typer.Context, **given: Any) -> None:
            from prism_cli.terminal.errors import exit_on_error

            options = {key: given.pop(key) for key in list(given) if key.startswith("global_")}
            settings = merge_settings(context.obj, options)
            if function.__module__.startswith(_SANDBOX_MODULES):
                settings = enter_region(settings, given)
            if takes:
                given["argv"] = context.meta[_ARGV]
            failure_status = EXIT_PRISM_FAILED if name in STATUS_COMMANDS else None
            with exit_on_error(settings, failure_status):
                function(settings, **given)

        parameters = [
            inspect.Parameter(
                "context", inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=typer.Context
            ),
            *(
                parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY)
                for parameter in list(inspect.signature(function).parameters.values())[1:]
                if parameter.name != "argv"
            ),
        ]
        call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        call.__annotations__ = {each.name: each.annotation for each in parameters}
        # Otherwise typer would read the signature of the wrapped function.
        del call.__wrapped__
        text = inspect.cleandoc(function.__doc__ or "")
        example_lines = "\n".join(f"  {example}" for example in examples)
        # The help is plain text, which is twice as fast as with rich.
        definition = typer.Typer(
            add_completion=False, rich_markup_mode=None, pretty_exceptions_enable=False
        )
        base = _command_class_with_argv(takes) if takes else TyperCommand
        definition.command(
            name,
            cls=_command_class_with_common_options(base, common) if common else base,
            help=f"{text}\n\n\b\nExamples:\n{example_lines}",
        )(call)
        _definitions[function.__module__, name] = definition
        return function

    return define


def takes_options(
    options: Collection[inspect.Parameter],
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add shared options to a command. The options must be keyword-only parameters.

    They replace the command's parameter `given`, which receives their values by name.
    """

    def define(function: Callable[..., None]) -> Callable[..., None]:
        @wraps(function)
        def call(settings: Settings, **values: Any) -> None:
            given = {each.name: values.pop(each.name) for each in options}
            function(settings, given=given, **values)

        parameters: list[inspect.Parameter] = []
        for each in inspect.signature(function).parameters.values():
            parameters += (
                options if each.name == "given" else [each.replace(kind=each.KEYWORD_ONLY)]
            )
        call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        return call

    return define


def enter_region(settings: Settings, given: dict[str, Any]) -> Settings:
    """Strip REGION/ from the sandbox names in `given`, and return the settings for the region."""
    regions = set[str | None]()

    def strip_region(pattern: re.Pattern[str], text: str) -> str:
        match = pattern.fullmatch(text)
        if match is None:
            return text
        regions.add(match[1] or settings.region)
        return match[2]

    for key, pattern in _REFERENCES.items():
        if isinstance(value := given.get(key), str):
            given[key] = strip_region(pattern, value)
        elif value:
            given[key] = [strip_region(pattern, text) for text in value]
    if len(regions) > 1:
        raise typer.BadParameter("all sandboxes must be in the same region")
    region = regions.pop() if regions else None
    return replace(settings, region=region) if region else settings


class _Number(click.IntRange):
    """An integer in a range. Errors and help describe the range in words, not as `1<=x<=9`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, str) and not is_integer(value, signed=True):
            self.fail(f"{value!r} is not a valid integer.", param, ctx)
        number: int = click.INT.convert(value, param, ctx)
        if self.min is not None and number < self.min:
            self.fail(f"must be {self.min:,} or more, not {number:,}", param, ctx)
        if self.max is not None and number > self.max:
            self.fail(f"must be {self.max:,} or less, not {number:,}", param, ctx)
        return number

    def _describe_range(self) -> str:
        is_limited = self.max is not None and self.max < _HIDDEN_MAXIMUM_THRESHOLD
        return f"{self.min} to {self.max}" if is_limited else f"{self.min} or more"


@cache
def find_command(module: str, name: str) -> click.Command:
    """Return a command that an imported module defines."""
    click_command = typer.main.get_command(_definitions[module, name])
    for parameter in click_command.params:
        if isinstance(parameter.type, click.IntRange):
            parameter.type = _Number(parameter.type.min, parameter.type.max)
    click_command.params.extend(GLOBAL_OPTIONS)
    return click_command


def _command_class_with_common_options(
    base: type[TyperCommand], common: Sequence[str]
) -> type[TyperCommand]:
    """Return a class for commands whose help shows some options right after the summary."""

    class CommandWithCommonOptions(base):  # type: ignore[valid-type,misc]
        def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
            rows = {
                max(parameter.opts, key=len): row
                for parameter in self.get_params(ctx)
                if (row := parameter.get_help_record(ctx))
            }
            summary, _, details = self.help.partition("\n\n")
            self.format_usage(ctx, formatter)
            formatter.write_paragraph()
            with formatter.indentation():
                formatter.write_text(summary)
            with formatter.section("Common options"):
                formatter.write_dl([rows.pop(flag) for flag in common])
            with formatter.section("Details"):
                formatter.write_text(details)
            with formatter.section("Arguments and other options"):
                formatter.write_dl(list(rows.values()))

    return CommandWithCommonOptions


def _command_class_with_argv(command_line: CommandLine) -> type[TyperCommand]:
    """Return a class for commands that take a command line for the sandbox."""

    class CommandWithArgv(TyperCommand):
        def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
            own, argv = _split(self, args, command_line)
            ctx.meta[_ARGV] = argv
            is_help = any(argument in ctx.help_option_names for argument in own)
            needs_more = command_line is CommandLine.REQUIRED and not argv
            parsed = super().parse_args(ctx, own)
            if needs_more and not is_help and not ctx.resilient_parsing:
                raise click.UsageError("Missing argument 'COMMAND'.", ctx)
            return parsed

        def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
            return [*super().collect_usage_pieces(ctx), command_line.value]

    return CommandWithArgv


def _split(
    command: click.Command, args: list[str], command_line: CommandLine
) -> tuple[list[str], list[str]]:
    """Return the arguments of prismctl, and the command line for the sandbox.

    The command line begins after `--`, or with the first word that is neither an option nor an
    argument of prismctl. So the options after it go to the command: `exec web ls -l`.
    """
    with_value = {
        flag
        for option in command.params
        if isinstance(option, click.Option) and not option.is_flag
        for flag in option.opts
    }
    arguments_left = sum(isinstance(each, click.Argument) for each in command.params)
    position = 0
    while position < len(args):
        word = args[position]
        if word == "--":
            return args[:position], args[position + 1 :]
        if len(word) > 1 and word.startswith("-"):
            if _takes_next_word(word, with_value):
                position += 1
        elif arguments_left or command_line is CommandLine.AFTER_DASHES:
            arguments_left -= 1
        else:
            return args[:position], args[position:]
        position += 1
    return args, []


def _takes_next_word(word: str, with_value: set[str]) -> bool:
    """Return whether the value of an option is the next word, as in `--cwd DIR` and `-iw DIR`."""
    if word.startswith("--"):
        return word in with_value
    for position, letter in enumerate(word[1:], 1):
        if f"-{letter}" in with_value:
            return position == len(word) - 1
    return False
