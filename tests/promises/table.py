"""Reads the table of promises, and finds the pages that make them.

The section that makes a promise names it in a comment below its heading:

    ## Tokens
    <!-- promises: security.expired-token security.wrong-tokens -->

So its words can change, and it can move to any page.
"""

import re
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]


@dataclass(frozen=True, slots=True)
class Promise:
    """A promise of the documentation, a change that makes it false, and the test that notices.

    Attributes:
        name: Its file and its key there, such as `security.expired-token`.
        says: What is promised, for the reader of the table. The page may use other words.
        file: The source file to change.
        old: A text of one to three lines that occurs once in this file.
        new: The text that replaces it.
        test: What pytest runs: `FILE::FUNCTION`.
    """

    name: str
    says: str
    file: str
    old: str
    new: str
    test: str


def read_promises() -> list[Promise]:
    """Return the promises of all pages."""
    return [
        Promise(f"{path.stem}.{key}", **fields)
        for path in sorted(Path(__file__).parent.glob("*.toml"))
        for key, fields in tomllib.loads(path.read_text()).items()
    ]


def read_pages() -> dict[str, str]:
    """Return the text of each page without its inline code, which may show a comment's syntax."""
    return {
        str(path.relative_to(ROOT)): re.sub(r"`[^`\n]*`", "", path.read_text(encoding="utf-8"))
        for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"))
    }


def find_promises(pages: dict[str, str]) -> dict[str, str]:
    """Return the name of each promise that `pages` make, with one of its pages."""
    return {
        name: page
        for page, text in pages.items()
        for names in re.findall(r"<!-- promises:(.*?)-->", text, re.DOTALL)
        for name in names.split()
    }
