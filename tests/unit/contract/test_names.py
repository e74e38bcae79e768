"""Names, request ids, labels and environment variables of clients."""

from collections.abc import Callable
from typing import Any

import pytest

from prism_contract import limits, names
from prism_contract.errors import InvalidArgumentError

#: For each function: valid values, and invalid ones.
VALUES: dict[Callable[[Any, str], Any], tuple[list[Any], list[Any]]] = {
    names.validate_name: (
        ["0", "a-b", "x" * 63, names.generate_name(), names.generate_name(0)],
        ["", "-a", "a-", "A", "a_b", "a.b", "x" * 64, "é", "a\n", "x" * 1_048_576, "../a"],
    ),
    names.validate_request_id: (["!~", "x" * 128], ["", "a b", "a\x7f", "é", "x" * 129]),
    names.validate_labels: (
        [{"a": ""}, {"example.com/app": "v1.2_3-x"}, {"x" * 63: "y" * 63}],
        [
            *({key: "v"} for key in ("", "-a", "a/", "/a", "UPPER/a", "a\n", "k" * 100_000)),
            *({"a": value} for value in ("-", "v" * 64, "a b")),
            {f"k{number}": "v" for number in range(limits.LABELS_MAX + 1)},
        ],
    ),
    names.validate_env: (
        [
            dict.fromkeys("AB", "x" * (limits.ARGUMENT_BYTES_MAX - 2)),
            dict.fromkeys(("discovery.type", "log-level", "Shop:Title", "1A", "A B", "é"), "v"),
            {f"K{number}": "" for number in range(limits.ENV_ENTRIES_MAX)},
        ],
        [
            *({key: "v"} for key in ("", "A\0", "A\x1b", "A\n", "A=")),
            {"A" * 70_000: "\0"},
            {"A": "é" * (limits.ARGUMENT_BYTES_MAX // 2)},
            dict.fromkeys("ABC", "x" * (limits.ENV_BYTES_MAX // 3)),
            {f"K{number}": "" for number in range(limits.ENV_ENTRIES_MAX + 1)},
        ],
    ),
}


@pytest.mark.parametrize("validate", VALUES)
def test_invalid_values_are_refused_with_a_short_message(validate: Callable[..., Any]) -> None:
    valid, invalid = VALUES[validate]
    assert [validate(value, "field") for value in valid] == valid
    for value in invalid:
        with pytest.raises(InvalidArgumentError) as caught:
            validate(value, "field")
        assert caught.value.field == "field"
        assert len(caught.value.message) < 400
