"""Reads the table of promises. `security.toml` has those of `docs/security`, and so on."""

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]


@dataclass(frozen=True, slots=True)
class Promise:
    """A sentence of the documentation, a change that makes it false, and the test that notices.

    Attributes:
        name: The page and the key in its table, such as `security.expired-token`.
        says: The words of the page. Line breaks do not count.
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

    @property
    def page(self) -> str:
        """The page that makes the promise, without `.md`, or a folder of pages."""
        return f"docs/{self.name.partition('.')[0]}"

    def read_page(self) -> str:
        """Return the text of `page` as one line."""
        files = sorted((ROOT / self.page).glob("*.md")) or [ROOT / f"{self.page}.md"]
        return " ".join(word for file in files for word in file.read_text().split())


def read_promises() -> list[Promise]:
    """Return the promises of all pages."""
    return [
        Promise(f"{path.stem}.{key}", **fields)
        for path in sorted(Path(__file__).parent.glob("*.toml"))
        for key, fields in tomllib.loads(path.read_text()).items()
    ]
