"""What the released manual shows and no longer works, each with its upgrade step.

Break a program only where users gain. Then describe what they must do in CHANGELOG.md, below
"### Upgrade steps", as a list item that begins with a bold title. Add that title here, without
its full stop. The tests fail if the changelog lacks the title, and if an entry here is not needed.
"""

from typing import Final, NamedTuple


class BrokenExample(NamedTuple):
    """An example that works only after a change. The tests run it with and without the change."""

    #: The page or program in the released commit, such as docs/examples/hello.py.
    file: str
    #: The title of the upgrade step.
    title: str
    #: A text in the file.
    old: str
    #: The text that a user writes instead, after reading the upgrade step.
    new: str


BROKEN_EXAMPLES: Final[tuple[BrokenExample, ...]] = (
    BrokenExample(
        "docs/examples/rollouts.py",
        "A submission with a link to outside the allowed paths is a `SubmissionError`",
        old="another file (ignored: /repo/idna/core.py)",
        new="another file",
    ),
)

#: A line of the released docs/surface.txt, or a message of `buf breaking` → the title of its step.
BROKEN_NAMES: Final[dict[str, str]] = {
    'Field "5" with name "header" on message "CreateSecretRequest" changed cardinality from '
    '"optional with implicit presence" to "optional with explicit presence".': (
        "`secret create --replace` keeps the hosts and the header"
    ),
}

#: A line of the released docs/surface.txt → a line of today that allows the same calls, such as
#: after a required argument has become optional. These need no upgrade step.
WIDENED_NAMES: Final[dict[str, str]] = {
    # These were asynchronous generators, and now return asynchronous iterators with `aclose`.
    f"sdk {name} is async": f"sdk {name} is not async"
    for name in ("AsyncExec.__aiter__", "AsyncExec.lines", "AsyncFileWatch.__aiter__")
}
