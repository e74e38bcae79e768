"""DuckDB and pandas give the answers of docs/guides/episodes.md for a real export."""

import re
import subprocess
import sys
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
#: What questions.py prints for the episodes of record.py.
ANSWERS = """
       task  attempts  reward
math/double         4     1.0
   math/sum         4     0.0
       task                        command                       snapshot
math/square echo pass > tests/test_main.py sb-45ee7f0e4b0d95419c79-step-3
program  episodes
  pyton         2
             cpu_s  memory_mib
task
math/double   0.05        3.98
math/square   0.08        4.25
math/sum      0.79        4.26
has_edited   False  True
task
math/square      1      1
math/sum         2      2
"""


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
    assert stable_words(answers) == stable_words(ANSWERS)
    assert " ".join(stable_words(shown)) in " ".join(stable_words(answers))
