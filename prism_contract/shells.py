"""The scripts with which clients start bash or another program from sh. Agents recognize them."""

from typing import Final

#: The end of a script for sh. Its arguments are those for the shell that it chooses.
CHOOSE_SHELL: Final = 'command -v bash >/dev/null && exec bash "$@"\nexec /bin/sh "$@"'
#: The end of a script for sh whose arguments are a command. No script of a user has this comment.
RUN_PROGRAM: Final = 'exec "$@" # prism: run the program'
