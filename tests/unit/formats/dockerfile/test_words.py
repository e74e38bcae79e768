"""Words of Dockerfiles: quotes, escapes and variables."""

import tracemalloc

import pytest

from prism_contract.limits import MIB
from prism_formats.dockerfile.parser import DockerfileError
from prism_formats.dockerfile.words import expand, expand_text, split, split_pairs

VARIABLES = {"A": "1", "EMPTY": "", "B": "x y", "P": "a/b/c"}


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("$A-${A}b$NONE", "1-1b"),
        ("${NONE:-a$A} ${EMPTY:-b} ${EMPTY-c}", "a1 b "),
        ("${A:+yes}${EMPTY:+no}${EMPTY+set}", "yesset"),
        (r"\$A '$A' \x", "$A $A x"),
        (r'"$B" "\$A \\ \x"', r"x y $A \ \x"),
        ("a$", "a$"),
        ("${P#*/} ${P##*/} ${P%/*} ${P%%/*} ${P#x}", "b/c c a/b a a/b/c"),
        (r"${P/?\//} ${P//\//-} ${P/b*/x} ${NONE#x}", "b/c a-b-c a/x "),
    ],
)
def test_expand(text: str, wanted: str) -> None:
    assert expand(text, VARIABLES) == wanted


@pytest.mark.parametrize("text", ["'a", '"a', "${A", "${A/x}", "${A^}", "${NONE:?needed}", "${"])
def test_what_cannot_be_expanded_is_an_error(text: str) -> None:
    with pytest.raises(DockerfileError):
        expand(text, VARIABLES)


@pytest.mark.parametrize("text", ["$A" * 5000, '${N:-"' + "$A" * 5000 + '"}', "${S//a/$A}"])
def test_variables_that_grow_take_little_memory(text: str) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(DockerfileError, match="longer than"):
            expand(text, {"A": "x" * 100_000, "S": "a" * 4000})
        assert tracemalloc.get_traced_memory()[1] < 5 * MIB
    finally:
        tracemalloc.stop()


def test_variables_in_each_other_are_limited() -> None:
    with pytest.raises(DockerfileError, match="are nested"):
        expand("${A:-" * 5000 + "}" * 5000, {})


def test_patterns_take_no_exponential_time() -> None:
    assert expand("${A#*a*a*a*a*a*a*a*b}", {"A": "a" * 4000}) == "a" * 4000
    with pytest.raises(DockerfileError, match="4096"):
        expand("${A#x}", {"A": "a" * 5000})


def test_heredocs_keep_quotes() -> None:
    assert expand_text("a \"$A\" '$A' \\$A ${A:-x}\n", VARIABLES) == "a \"1\" '1' $A 1\n"


def test_words_and_pairs() -> None:
    assert split(r"""a "b c"d 'e f' g\ h""") == ["a", '"b c"d', "'e f'", r"g\ h"]
    assert split_pairs('A=1 B="x y" C=') == [("A", "1"), ("B", '"x y"'), ("C", "")]
    assert split_pairs("PATH  /a b=c ") == [("PATH", "/a b=c")]
    for wrong in ("A", "A=1 B", "=1"):
        with pytest.raises(DockerfileError):
            split_pairs(wrong)


def test_a_replacement_does_not_try_a_star_at_each_position() -> None:
    value = "a" * 4000
    assert expand("${A//*$P/}${A//a*$P/}", {"A": value, "P": "a" * 200 + "b"}) == 2 * value


def test_a_star_is_replaced_once() -> None:
    assert expand("${P//*/x} ${P//?\\/*\\//x} ${P//b*b/x}", VARIABLES) == "x xc a/b/c"
