"""The matrix compares each interface with the right peer, and marks the missed targets."""

from bench.matrix.jobs import Exec, List
from bench.matrix.rows import Case, fill, make_rows
from bench.page import PAGE


def test_the_page_has_medians_and_marks_each_missed_target() -> None:
    commands = {
        "sdk": [0.004, 0.005, 9],
        "rest": [0.021],
        "cli": [0.1],
        "docker": [0.04],
        "docker-cli": [0.05],
        "bare": [0.001],
        "bare-cli": [0.08],
    }
    lists = {"sdk": [2.4], "e2b": [2.6], "bare": [1]}
    rows = [*make_rows(Case(Exec, 1, 1, 1), commands), *make_rows(Case(List, 2000, 1, 1), lists)]
    page = PAGE.read_text(encoding="utf-8")
    lines = fill(page, rows, "The origin.").splitlines()
    assert "| exec | one | 5.0 |  | **21** |  |  |  | 40 | 1.0 |" in lines
    assert "| list | 2,000 files | 2,400 |  |  |  | **2,600** |  |  | 1,000 |" in lines
    assert "| exec | one | **100** |  | 50 | 80 |" in lines
    assert lines[-1] == page.splitlines()[-1]
