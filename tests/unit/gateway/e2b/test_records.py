"""Metadata of E2B survive in the labels of a sandbox."""

import base64

import pytest
from hypothesis import given
from hypothesis import strategies as st

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import validate_labels
from prism_gateway.e2b.records import Record, read_record, without_record

#: All characters except surrogates. For `codec="utf-8"`, Hypothesis would first encode each one.
TEXT = st.text(
    st.characters(max_codepoint=0xD7FF) | st.characters(min_codepoint=0xE000), max_size=40
)


@given(st.dictionaries(TEXT, TEXT, max_size=6))
def test_all_metadata_can_be_read_again(metadata: dict[str, str]) -> None:
    record = Record(metadata, "team/a:v1", "user", "/my app", is_open=True, retention_s=3600)
    labels = validate_labels(record.to_labels(), "labels")
    assert read_record(labels) == record
    assert without_record({**labels, "app": "x"}) == {"app": "x"}


def test_a_sandbox_can_have_another_host() -> None:
    host = f"{'long-' * 20}host.example.com:${{PORT}}"
    labels = validate_labels(Record(host=host).to_labels(), "labels")
    assert read_record(labels).host == host
    assert without_record(labels) == {}
    for invalid in ("a\r\nX-Secret: 1", "a b", "a/b", "${HOME}", "a:${PORT}0:1"):
        with pytest.raises(InvalidArgumentError, match="maskRequestHost"):
            Record(host=invalid).to_labels()
        text = base64.urlsafe_b64encode(invalid.encode()).decode().rstrip("=")
        assert read_record({"host.e2b/0": f"x{text}x"}).host == ""


def test_too_many_metadata_are_refused() -> None:
    for metadata in ({str(number): "x" for number in range(80)}, {"key": "ü" * 2000}):
        with pytest.raises(InvalidArgumentError, match="too large"):
            Record(metadata).to_labels()


@pytest.mark.parametrize("text", ["[]", "1", "[" * 2000, '{"a": "\\ud800"}', "{"])
def test_labels_that_only_look_like_metadata_do_no_harm(text: str) -> None:
    encoded = base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")
    parts = [encoded[begin : begin + 60] for begin in range(0, len(encoded), 60)]
    labels = {f"encoded.e2b/{number}": f"x{part}x" for number, part in enumerate(parts)}
    for value in read_record(labels).metadata.values():
        value.encode()


def test_a_user_whose_name_is_no_valid_label_is_encoded() -> None:
    labels = Record(user="_apt").to_labels()
    assert "_apt" not in labels.values()
    assert read_record(labels).user == "_apt"
