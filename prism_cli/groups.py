"""Groups of commands. The module of a command is imported only when the command is needed."""

import importlib
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import click

from prism_cli.global_options import GLOBAL_OPTIONS

#: Command names of other tools, with the matching Prism command.
_SYNONYMS: Final = {
    "compose": "create --compose FILE",
    "copy": "cp",
    "delete": "rm",
    "images": "image ls",
    "inspect": "sandbox info",
    "list": "ls",
    "ps": "ls",
    "remove": "rm",
    "restart": "start",
    "ssh": "shell",
}


class Entry(NamedTuple):
    """A command in a group, and the location of its definition.

    Attributes:
        summary: What the command does, in the help of the group.
        module: The module in `prism_cli` that defines the command.
        name: The command's name in its definition. Empty if it is the same as in the group.
        is_hidden: Whether the help of the group leaves the command out.
    """

    summary: str
    module: str
    name: str = ""
    is_hidden: bool = False


Section = Mapping[str, "Entry | CommandGroup"]


class CommandGroup(click.Group):
    """A group of commands.

    Args:
        summary: What the commands are for.
        sections: The commands in the order of the help, by the title of their section.
        examples: Lines for the help.
        advice: What to do instead of an unknown command, whose name replaces `{}`.
        default: The command that gets the arguments if they do not begin with a command.
        no_args_is_help: Whether to show the help without arguments, and not to run `default`.
        attributes: Further arguments of `click.Group`.
    """

    def __init__(
        self,
        summary: str,
        sections: Mapping[str, Section],
        examples: tuple[str, ...] = (),
        advice: str = "",
        default: str = "",
        no_args_is_help: bool = True,
        **attributes: Any,
    ) -> None:
        shown = "".join(f"\n  {example}" for example in examples)
        super().__init__(
            help=f"{summary}\n\n\b\nExamples:{shown}" if examples else summary,
            no_args_is_help=no_args_is_help,
            context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
            **attributes,
        )
        self.summary = summary.partition(".")[0]
        self.default = default
        self._sections = sections
        self._advice = advice
        self._entries = {
            name: each for section in sections.values() for name, each in section.items()
        }

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the commands that the help shows."""
        return [name for name, _ in _visible(self._entries)]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a command, and import its module if this has not happened yet."""
        entry = self._entries.get(cmd_name)
        if not isinstance(entry, Entry):
            return entry
        from prism_cli.command import find_command

        importlib.import_module(f"prism_cli.{entry.module}")
        return find_command(f"prism_cli.{entry.module}", entry.name or cmd_name)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. If they do not begin with a command, insert the default command."""
        if self.default and args and args[0] not in (*self._entries, *ctx.help_option_names):
            args = self._with_command_first(args)
        elif not args and not self.no_args_is_help and not ctx.resilient_parsing:
            args = [self.default]
        try:
            return super().parse_args(ctx, list(args))  # the parser consumes its list
        except click.UsageError as error:
            from prism_cli.command import EXIT_PRISM_FAILED, STATUS_COMMANDS

            _escape_message(error)
            if self._guess_command(args) in STATUS_COMMANDS:
                error.exit_code = EXIT_PRISM_FAILED
            raise

    def _with_command_first(self, args: list[str]) -> list[str]:
        """Move a command that follows global options to the front, or insert the default one."""
        options = {flag: each for each in GLOBAL_OPTIONS for flag in each.opts}
        position = 0
        while position < len(args) and (option := options.get(args[position].partition("=")[0])):
            position += 1 if option.is_flag or "=" in args[position] else 2
        if position < len(args) and args[position] in self._entries:
            return [args[position], *args[:position], *args[position + 1 :]]
        return [self.default, *args]

    def _guess_command(self, args: list[str]) -> str:
        """Return the name of the command in arguments with an invalid option; empty if none."""
        options = (each for each in self.params if isinstance(each, click.Option))
        with_value = {name for each in options if not each.is_flag for name in each.opts}
        words = iter(args)
        for word in words:
            if word in with_value:
                next(words, None)
            elif (entry := self._entries.get(word)) is not None:
                return word if isinstance(entry, Entry) else entry._guess_command(list(words))
        return ""

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command that the arguments name."""
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            from prism_cli.command import EXIT_PRISM_FAILED, STATUS_COMMANDS

            _escape_message(error)
            if ctx.invoked_subcommand in STATUS_COMMANDS:
                error.exit_code = EXIT_PRISM_FAILED
            raise

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the sections of the help."""
        width = max(map(len, self._entries))
        for title, section in self._sections.items():
            with formatter.section(title):
                formatter.write_dl([(f"{name:<{width}}", text) for name, text in _visible(section)])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[Any]:
        """Return the commands and options that begin with a text."""
        from click.shell_completion import CompletionItem

        commands = [
            CompletionItem(name, help=text)
            for name, text in _visible(self._entries)
            if name.startswith(incomplete)
        ]
        return [*commands, *click.Command.shell_complete(self, ctx, incomplete)]

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the command that the first argument names."""
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            from difflib import get_close_matches

            name = args[0]
            similar = get_close_matches(name, self._entries, n=1, cutoff=0.8)
            words = (name, _SYNONYMS.get(name, ""), *similar)
            if suggestion := next(filter(None, map(self._find_suggestion, words)), ""):
                error.message = f"No such command {name!r}. Did you mean '{suggestion}'?"
            if self._advice:
                error.message += f" {self._advice.format(name)}"
            raise

    def _find_suggestion(self, words: str) -> str:
        """Return the command line that the user probably meant; empty if there is none."""
        name = words.partition(" ")[0]
        if name in self._entries:
            return words
        for group, child in self._entries.items():
            if isinstance(child, CommandGroup) and name in child._entries:
                return f"{group} {words}"
        return ""


def _escape_message(error: click.UsageError) -> None:
    """Escape the control characters of a message, which can quote a file or an argument."""
    from prism_contract.escaping import escape_controls

    error.message = escape_controls(error.message, "\n")


def _visible(section: Section) -> Iterator[tuple[str, str]]:
    """Yield the name and summary of each command that the help shows."""
    for name, each in section.items():
        if isinstance(each, CommandGroup) or not each.is_hidden:
            yield name, each.summary
