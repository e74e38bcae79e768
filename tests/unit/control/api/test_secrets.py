"""The secrets in the spec of a sandbox."""

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_client.spec_texts import describe_secret, parse_secret
from prism_contract.errors import InvalidArgumentError
from prism_control.api.secrets import add_hosts, normalize_secret, parse_secrets
from prism_control.state.secrets import SecretRow
from prism_control.state.specs import SecretUse
from tests.rigs.state_builders import create


def test_secrets_become_variables_and_files() -> None:
    texts = ["KEY", "KEY=TOKEN", "KEY:/run/secrets/key.pem"]
    uses = [parse_secret(text) for text in texts]
    assert [describe_secret(use) for use in uses] == texts
    assert parse_secrets([*uses[1:], sandbox_pb2.SecretUse(name="KEY")], {"MODE": "x"}, "f") == (
        SecretUse("KEY", "TOKEN"),
        SecretUse("KEY", path="/run/secrets/key.pem"),
        SecretUse("KEY", "KEY"),
    )


@pytest.mark.parametrize(
    "uses",
    [
        ["other/KEY"],
        ["KEY=A-B"],
        ["KEY=MODE"],
        ["A=X", "B=X"],
        ["KEY:/etc/passwd"],
        ["KEY:/run/secrets/.."],
        ["KEY:/run/secrets/a/b"],
        ["KEY:/run/secrets/a\n"],
        ["KEY"] * 33,
    ],
)
def test_invalid_secrets_are_refused(uses: list[str]) -> None:
    with pytest.raises(InvalidArgumentError, match=r"^spec\.secrets: "):
        parse_secrets([parse_secret(use) for use in uses], {"MODE": "x"}, "spec.secrets")


def secret(
    *hosts: str, name: str = "KEY", value: str = "sk-12345678", header: str = ""
) -> SecretRow:
    return SecretRow(name, value, hosts=hosts, header=header)


@pytest.mark.parametrize(
    ("given", "field"),
    [
        (secret("*.example.org"), "hosts"),
        (secret("localhost"), "hosts"),
        (secret("127.0.0.1"), "hosts"),
        (secret("a.org/x"), "hosts"),
        (secret(*(f"{number}.a.org" for number in range(9))), "hosts"),
        (secret("a.org", value="short"), "value"),
        (secret("a.org", value="12345678\n"), "value"),
        (secret("a.org", value="x" * 9000), "value"),
        (secret("a.org", header="X-Key"), "header"),
        (secret("a.org", header="X-Key: none"), "header"),
        (secret("a.org", header="Host: {}"), "header"),
        (secret("a.org", header="X-Key: {}\r\nHost: b.org"), "header"),
        (secret(header="X-Key: {}"), "header"),
    ],
)
def test_invalid_secrets_for_hosts_are_refused(given: SecretRow, field: str) -> None:
    with pytest.raises(InvalidArgumentError) as refused:
        normalize_secret(given)
    assert refused.value.field == field
    assert given.value not in str(refused.value)


def test_a_sandbox_gets_the_hosts_of_its_secrets() -> None:
    rows = {
        "A": secret("a.org", name="A", header="X-Key: {}"),
        "B": secret("a.org", "b.org", name="B", header="x-key: {}"),
        "C": secret("a.org", name="C"),
    }
    spec = create("sb-1", secrets=(SecretUse("A", "A"), SecretUse("C", "C"))).spec
    assert [use.hosts for use in add_hosts(spec, rows.get).secrets] == [("a.org",), ("a.org",)]
    spec = create("sb-1", secrets=(SecretUse("A", "A"), SecretUse("B", "B"))).spec
    with pytest.raises(InvalidArgumentError, match=r"A and B both set the header x-key for a\.org"):
        add_hosts(spec, rows.get)
