"""The versions of a recording: which of them count, and when one can go."""

from prism_contract.downloads import version_name
from prism_control.state.objects import Kind, SavedRow
from prism_control.state.recordings import by_recording, details_for, heads, superseded


def version(number: int, bases: list[SavedRow], existing: list[SavedRow]) -> SavedRow:
    name, details = version_name("suite", number), details_for(bases, existing)
    return SavedRow(f"@{number}", name, Kind.RECORDING, "id", copies=2, details=details)


def test_a_version_stays_until_a_later_one_has_as_many_copies() -> None:
    first = version(1, [], [])
    second = version(2, [first], [first])
    third = version(10, [second], [first, second])
    image = SavedRow("@0", "app:1", Kind.IMAGE, "id")
    versions = by_recording([third, first, second, image])["", "suite"]
    assert (versions, heads(versions)) == ([first, second, third], [third])
    for copies, gone in (((2, 1, 0), []), ((2, 1, 1), [second]), ((3, 1, 2), [first, second])):
        count = dict(zip(versions, copies, strict=True)).__getitem__
        assert superseded(versions, count, lambda _: False) == gone


def test_a_version_that_was_away_with_its_node_is_not_replaced() -> None:
    first = version(1, [], [])
    away = version(2, [first], [first])
    meanwhile = version(3, [first], [first, away])
    versions = [first, away, meanwhile]
    assert heads(versions) == [away, meanwhile]
    assert superseded(versions, lambda _: 2, lambda _: False) == [first]
    joined = version(4, heads(versions), versions)
    assert superseded([*versions, joined], lambda _: 2, lambda _: False) == versions
