"""The index and the `.gitignore` of a sandbox's repository: only a long rule causes an error."""

import contextlib

from prism_agent.data.views.git_ignore import parse_index, parse_rules


def run(data: bytes) -> None:
    parse_index(data)
    with contextlib.suppress(OSError):
        for rule in parse_rules(data):
            literals = rule.literals()
            for path in (b"a/" * 50 + b"a" * 200 + b"/", b"a/", b"a/b/", b"ab/"):
                if rule.pattern.fullmatch(path):
                    assert all(each in b"/" + path for each in literals)
