import pytest

from prism_common import limits, names
from prism_common.errors import InvalidArgumentError


@pytest.mark.parametrize("name", ["a", "0", "a-b", "x" * 63, "cosmic-dragon"])
def test_rfc_1123_label_is_a_valid_name(name: str) -> None:
    assert names.validate_name(name, "name") == name


@pytest.mark.parametrize(
    "name",
    ["", "-a", "a-", "A", "a_b", "a.b", "a b", "x" * 64, "é", "a\n", "\0", "x" * 1_048_576, "../a"],
)
def test_invalid_name_is_refused_with_a_short_message(name: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        names.validate_name(name, "name")
    assert caught.value.field == "name"
    assert len(caught.value.message) < 400


def test_generated_names_and_ids_are_valid_and_unique() -> None:
    made = {names.generate_name() for _ in range(2000)}  # more than one read of the random pool
    assert len(made) == 2000
    for name in made | {names.generate_name(0)}:
        names.validate_name(name, "name")
    assert len({names.generate_id("sb") for _ in range(2000)}) == 2000


@pytest.mark.parametrize("text", ["", "!~", "a b", "a\x7f", "é", "x" * 128, "x" * 129])
def test_request_id_must_be_printable_ascii_of_limited_length(text: str) -> None:
    valid = 0 < len(text) <= 128 and all("\x21" <= c <= "\x7e" for c in text)
    if valid:
        assert names.validate_request_id(text) == text
    else:
        with pytest.raises(InvalidArgumentError) as caught:
            names.validate_request_id(text)
        assert caught.value.field == "request_id"


@pytest.mark.parametrize(
    "labels",
    [
        {}, {"a": ""}, {"app": "web"}, {"example.com/app": "v1.2_3-x"},
        {f"k{i}": "v" for i in range(limits.LABELS_MAX)}, {"x" * 63: "y" * 63},
    ],
)  # fmt: skip
def test_kubernetes_labels_are_valid(labels: dict[str, str]) -> None:
    assert names.validate_labels(labels, "labels") == labels


@pytest.mark.parametrize(
    "labels",
    [
        {"": "v"}, {"-a": "v"}, {"a/": "v"}, {"/a": "v"}, {"UPPER/a": "v"}, {"a": "-"},
        {"a": "v" * 64}, {"x" * 64: "v"}, {"a": "a b"}, {"a\n": "v"}, {"k" * 100_000: "v"},
        {f"k{i}": "v" for i in range(limits.LABELS_MAX + 1)},
    ],
)  # fmt: skip
def test_invalid_labels_are_refused_with_a_short_message(labels: dict[str, str]) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        names.validate_labels(labels, "spec.labels")
    assert caught.value.field == "spec.labels"
    assert len(caught.value.message) < 1000


@pytest.mark.parametrize(
    "env",
    [
        {"": "v"}, {"1A": "v"}, {"A B": "v"}, {"A=": "v"}, {"A": "\0"}, {"A" * 70_000: "\0"},
        {"A": "x" * 65_536}, {f"K{i}": "" for i in range(limits.ENV_ENTRIES_MAX + 1)},
    ],
)  # fmt: skip
def test_invalid_environment_is_refused_with_a_short_message(env: dict[str, str]) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        names.validate_env(env, "spec.env")
    assert caught.value.field == "spec.env"
    assert len(caught.value.message) < 400


def test_environment_of_the_maximum_size_is_valid() -> None:
    env = {"A": "é" * ((limits.ENV_BYTES_MAX - 3) // 2)}
    assert names.validate_env(env, "env") == env
