"""The index and the `.gitignore` of a sandbox's repository: no content causes an error."""

from prism_agent.data.views.git_ignore import parse_index, parse_rules


def run(data: bytes) -> None:
    parse_index(data)
    for rule in parse_rules(data):
        rule.pattern.fullmatch(b"a/" * 50 + b"a" * 200 + b"/")
