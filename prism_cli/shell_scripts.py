"""`prismctl completion`, and the handler of the completion requests from its script."""

import os
import sys
from typing import Annotated, Final, Literal, NoReturn

import click
import typer

from prism_cli.command import command
from prism_cli.settings import COMPLETE_VARIABLE, Settings

#: Characters of COMP_WORDBREAKS that are part of arguments.
_WORD_BREAKS: Final = (":", "=")


def print_completions(root: click.Command) -> NoReturn:
    """Print the completions that the script's environment variables ask for, and exit."""
    from click.shell_completion import CompletionItem, add_completion_class
    from typer._completion_classes import BashComplete, completion_init
    from typer.completion import shell_complete

    class BashWords(BashComplete):
        """Bash passes `web:/tmp` as three words, and replaces only the last one."""

        def get_completion_args(self) -> tuple[list[str], str]:
            arguments, incomplete = super().get_completion_args()
            *arguments, incomplete = join_words([*arguments, incomplete])
            self._prefix = incomplete[: max(map(incomplete.rfind, _WORD_BREAKS)) + 1]
            return arguments, incomplete

        def format_completion(self, item: CompletionItem) -> str:
            return str(item.value).removeprefix(self._prefix)

    completion_init()
    add_completion_class(BashWords, "bash")
    instruction = os.environ[COMPLETE_VARIABLE]
    sys.exit(shell_complete(root, {}, "prismctl", COMPLETE_VARIABLE, instruction))


def join_words(words: list[str]) -> list[str]:
    """Rejoin words that Bash has split at `:` and `=`. An empty word starts a new argument."""
    joined: list[str] = []
    before = ""
    for word in words:
        if joined and word and (before in _WORD_BREAKS or word in _WORD_BREAKS):
            joined[-1] += word
        else:
            joined.append(word)
        before = word or " "
    return joined


@command(
    "completion",
    examples=[
        "source <(prismctl completion bash)",
        "prismctl completion zsh > ~/.zfunc/_prismctl",
        "prismctl completion fish > ~/.config/fish/completions/prismctl.fish",
    ],
)
def completion(
    settings: Settings,
    shell: Annotated[Literal["bash", "zsh", "fish"], typer.Argument(help="bash, zsh or fish.")],
) -> None:
    """Print a script that adds completion of `prismctl` commands and names to your shell."""
    from typer._completion_shared import get_completion_script

    typer.echo(
        get_completion_script(prog_name="prismctl", complete_var=COMPLETE_VARIABLE, shell=shell)
    )
