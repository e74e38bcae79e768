"""The script with which clients start bash where the image has it. Agents recognize it."""

from typing import Final

#: The end of a script for sh. Its arguments are those for the shell that it chooses.
CHOOSE_SHELL: Final = 'command -v bash >/dev/null && exec bash "$@"\nexec /bin/sh "$@"'
