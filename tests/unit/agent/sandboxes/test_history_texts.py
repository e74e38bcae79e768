"""No text of a step has the value of a secret, or the part of one that a cut has left."""

import pytest
from prism.history.v1 import history_pb2

from prism_agent.sandboxes.history.texts import Redactor

KEY = "first-line\nsecond-line\nend"


def knowing(*values: str) -> Redactor:
    redactor = Redactor()
    for each in values:  # it remembers the earlier ones
        redactor.learn([each])
    return redactor


@pytest.mark.parametrize(
    ("values", "text", "cleaned"),
    [
        (["token", "token-of-admin"], "token-of-admin, token", "***, ***"),
        ([KEY], f"<{KEY}>", "<***>"),
        ([KEY], KEY.replace("\n", "\r\n"), "***\r\n***\r\nend"),
        (["sésame"], "open sés…", "open …"),
        (["sésame"], "open sés", "open sés"),
        (["", "token"], "a token", "a ***"),
    ],
    ids=["longest", "whole", "lines", "cut", "not cut", "empty"],
)
def test_values_are_replaced(values: list[str], text: str, cleaned: str) -> None:
    assert knowing(*values).text(text) == cleaned


@pytest.mark.parametrize("cut", range(1, 12))
def test_a_value_that_was_cut_is_left_out(cut: int) -> None:
    redactor, value = knowing("0123456789ab"), b"0123456789ab"
    assert redactor.data(value[cut:] + b" rest", lacks_begin=True) == b" rest"
    assert redactor.data(b"rest " + value[:cut], lacks_end=True) == b"rest "


def test_the_texts_of_a_step_are_cleaned_before_they_are_cut() -> None:
    step = history_pb2.Step(
        argv=["x" * 16_378 + "hunter2hunter2"], message="hunter2hunter2", gap="hunter2hunter2",
    )  # fmt: skip
    knowing("hunter2hunter2").step(step)
    assert b"hun" not in step.SerializeToString()


def test_values_that_overlap_are_both_hidden() -> None:
    redactor = Redactor()
    redactor.learn(["first-and-shared", "shared-and-2nd"])
    assert redactor.text("<first-and-shared-and-2nd>") == "<***>"


@pytest.mark.parametrize(
    "marked",
    [b"\x1b[01;31m\x1b[Ksk-\x1b[m\x1b[K", b"sk\x1b(B-", b"sk-\x1b]8;;\x1b\\", b"s\bsk\bk-\b-"],
    ids=["grep", "tput", "link", "man"],
)
def test_what_a_terminal_does_not_show_hides_no_value(marked: bytes) -> None:
    redactor = knowing("0-sk-123456")
    assert redactor.data(b"KEY=0-%s123456\n" % marked) == b"KEY=***\n"
    assert redactor.data(b"%s123456\n" % marked, lacks_begin=True) == b"\n"
    assert redactor.data(marked) == marked


def test_a_value_is_redacted_in_json() -> None:
    redactor = Redactor()
    redactor.learn(['pass"word'])
    assert redactor.text(r'edits=[{"new":"pass\"word"}]') == 'edits=[{"new":"***"}]'
