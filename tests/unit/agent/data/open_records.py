"""The databases that the current test has opened. A fixture closes them."""

from prism_agent.data.content.records import Records

#: The records that the current test has opened.
OPENED: list[Records] = []


def close_after_test(records: Records) -> None:
    OPENED.append(records)
