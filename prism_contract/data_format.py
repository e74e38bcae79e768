"""The number of the format of stored data, and the refusal of newer data (docs/stability.md).

Raise the number when a release stores something that the previous release would misread or lose.
Formats 1 and 2 store no number.
"""

from typing import Final

#: The format that this release writes. It reads all earlier formats too.
DATA_FORMAT: Final = 3


def format_problem(found: int, known: int = DATA_FORMAT) -> str | None:
    """Return why data of a format cannot be read, as a text that follows the name of the data."""
    if found <= known:
        return None
    return (
        f"has data format {found}, but this release of Prism reads only formats up to {known}: "
        "upgrade it"
    )
