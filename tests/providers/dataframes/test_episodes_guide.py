"""DuckDB and pandas give the answers of docs/guides/episodes.md for a real export."""

import re
import subprocess
import sys
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"


def stable_words(text: str) -> list[str]:
    """Return the words of the answers, without ids and without the measurements of question 4."""
    text = re.sub(r"^(math/\w+) +\d+\.\d+ +\d+\.\d+$", r"\1", text, flags=re.M)
    return re.sub(r"sb-\w+", "", text).split()


def test_the_guide_shows_the_answers_for_its_run(tmp_path: Path) -> None:
    def run(*command: str | Path) -> str:
        print(output := subprocess.check_output(command, cwd=tmp_path, text=True))
        return output

    blocks = re.findall(
        r"^```(\w*)\n(.*?)^```$", (DOCS / "guides/episodes.md").read_text(), re.M | re.S
    )
    assert len(run(sys.executable, DOCS / "examples/episodes/record.py").splitlines()) == 3
    run("bash", "-ec", "".join(text for language, text in blocks if not language))
    answers = run(sys.executable, DOCS / "examples/episodes/questions.py")
    shown = "".join(text for language, text in blocks if language == "text")
    assert stable_words(answers) == stable_words(shown)
