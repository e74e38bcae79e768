"""Instructions of Dockerfiles."""

import pytest

from prism_formats.dockerfile.parser import DockerfileError, Heredoc, parse, parse_change


def texts(dockerfile: str) -> list[tuple[str, str]]:
    return [(each.name, each.text) for each in parse(dockerfile)]


def test_lines_continue_across_comments_and_empty_lines() -> None:
    dockerfile = "# syntax=x\n\nfrom a \nRUN one && \\\n  # why\n\n  two \\\n  # end\nCMD x \\"
    assert texts(dockerfile) == [("FROM", "a"), ("RUN", "one &&   two CMD x")]
    assert [each.line for each in parse(dockerfile)] == [3, 4]


def test_escape_directive_allows_backslashes_at_the_end() -> None:
    assert texts("# escape=`\nRUN a `\nb\nCOPY a c:\\\nUSER x") == [
        ("RUN", "a b"),
        ("COPY", "a c:\\"),
        ("USER", "x"),
    ]


def test_flags_and_lists() -> None:
    copy, run, check, command = parse(
        "COPY --from=build --link a b\nRUN --mount=type=cache,target=/x make --all\n"
        'HEALTHCHECK --interval=5s CMD true\nCMD ["a", "b c"]'
    )
    assert copy.flags == (("from", "build"), ("link", ""))
    assert copy.text == "a b"
    assert run.flag("mount") == "type=cache,target=/x"
    assert run.text == "make --all"
    assert check.flag("interval") == "5s"
    assert check.text == "CMD true"
    assert command.list_or_none == ["a", "b c"]
    assert parse_change("CMD [ -e x ]").list_or_none is None


def test_heredocs() -> None:
    run, copy, shift = parse(
        "RUN <<EOF\necho $A\n# no comment\nEOF\nCOPY <<-'a.txt' <<B /d\n\tone\n\ta.txt\ntwo\nB\n"
        'RUN cat <<<word && echo "$((1 << 2))"'
    )
    assert run.heredocs == (Heredoc("EOF", "echo $A\n# no comment\n", False, "<<EOF"),)
    assert copy.heredocs == (
        Heredoc("a.txt", "one\n", True, "<<-'a.txt'"),
        Heredoc("B", "two\n", False, "<<B"),
    )
    assert shift.heredocs == ()


def test_spaces_can_stand_before_the_name_of_a_heredoc() -> None:
    (run,) = parse("RUN cat << 'EOF' > /a && echo $((a << b)) 'c << d e'\nx\nEOF")
    assert run.heredocs == (Heredoc("EOF", "x\n", True, "<<'EOF'"),)


@pytest.mark.parametrize(
    ("dockerfile", "why"),
    [
        ("FROM a\nRUM x", "line 2: 'RUM' is not an instruction"),
        ("RUN <<EOF\nx", "line 1: RUN: no line 'EOF' ends the heredoc"),
        ("# escape=x\n", "the directive `escape` must be"),
    ],
)
def test_errors_name_the_line(dockerfile: str, why: str) -> None:
    with pytest.raises(DockerfileError, match=why):
        parse(dockerfile)


@pytest.mark.parametrize(
    "text",
    [
        f"# a = b{' ' * 500_000}c\nFROM x",
        f"# a{' ' * 500_000}b\nFROM x",
        f"FROM {'--a=b ' * 100_000} x",
        f"RUN {'<<<' * 150_000}",
        f"RUN {'9' * 500_000}",
        f"RUN <<{' ' * 250_000}{'a' * 250_000})",
        "RUN <<< " + "'a\"" * 150_000,
        f"CMD {'[' * 500_000}",
        "FROM x" + "\\\n" * 200_000,
    ],
)
def test_long_texts_take_linear_time(text: str) -> None:
    assert parse(text)[0].list_or_none is None


def test_crlf_gives_the_same_instructions_as_lf() -> None:
    text = (
        "# escape=`\nRUN a `\n b\nRUN <<-A\n\tc\nA\nCOPY <<B /b\nd\nB\nONBUILD COPY <<C /c\ne\nC\n"
    )
    assert parse(text.replace("\n", "\r\n")) == parse(text)


def test_only_a_copied_file_keeps_line_ends_that_differ_from_its_instruction() -> None:
    copy, run = parse("COPY <<A /a.bat\na\r\nA\nRUN <<B\nb\r\nB\n")
    assert copy.heredocs[0].content == "a\r\n"
    assert run.heredocs[0].content == "b\n"


def test_line_ends_of_only_cr_are_refused() -> None:
    with pytest.raises(DockerfileError, match="the line ends are CR"):
        parse("# comment\rFROM a\r")
