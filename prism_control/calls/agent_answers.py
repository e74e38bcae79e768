"""Checks the answers of agents, before a control node adds them up or merges them with others.

The rules follow from the types of the fields, so they also apply to new fields. One agent with a
wrong answer then counts as one node that has failed, and the call of the client continues.
"""

import asyncio
import math
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from prism_contract import limits
from prism_contract.errors import PrismError

#: Maximum items in a list. Each item blocks a control node for some microseconds.
_ITEMS_MAX: Final = 50_000
#: Maximum values in a response, including nested messages. The check takes about 2 µs for each.
_VALUES_MAX: Final = 500_000
#: After this number of values, the check yields to the event loop.
_YIELD_AFTER_VALUES: Final = 2000
#: Maximum size of a list item. The item must fit into a response, together with a full page of
#: others.
_ITEM_BYTES_MAX: Final = 1 * limits.MIB
#: The valid range of the field `seconds`: the years 1 to 9999 for a timestamp, and up to 10,000
#: years for a duration.
_SECONDS_RANGES: Final = {
    "google.protobuf.Timestamp": range(-62_135_596_800, 253_402_300_800),
    "google.protobuf.Duration": range(315_576_000_001),
}


class WrongAnswerError(PrismError):
    """An agent has sent a response with impossible values."""

    reason = "WRONG_ANSWER"


async def check_answer(answer: Message | None, node_name: str) -> None:
    """Check the answer of an agent. gRPC returns None for one that it cannot decode.

    Raises:
        WrongAnswerError: It is too large, or has a size, a count or a time that is impossible.
    """
    problem = "it cannot be decoded" if answer is None else await _find_problem(answer)
    if problem:
        raise WrongAnswerError(f"node {node_name} has sent an invalid response: {problem}")


async def _find_problem(answer: Message) -> str | None:
    unchecked: list[Any] = [answer]
    count = yields = 0
    while unchecked:
        for field, value in unchecked.pop().ListFields():
            values = [value]
            if field.is_repeated:
                if len(value) > _ITEMS_MAX:
                    return f"{field.name} has more than {_ITEMS_MAX} items"
                values = list(value.values() if hasattr(value, "values") else value)
            count += len(values)
            if count > _VALUES_MAX:
                return f"it has more than {_VALUES_MAX} values"
            if not all(_is_valid(field, each) for each in values):
                return f"{field.name} is out of range"
            if (
                isinstance(values[0], Message)
                and field.message_type.full_name not in _SECONDS_RANGES
            ):
                unchecked += values
            if count // _YIELD_AFTER_VALUES > yields:
                yields = count // _YIELD_AFTER_VALUES
                await asyncio.sleep(0)
    return None


def _is_valid(field: FieldDescriptor, value: Any) -> bool:
    if isinstance(value, Message):
        seconds = _SECONDS_RANGES.get(value.DESCRIPTOR.full_name)
        if seconds is None:
            return not field.is_repeated or value.ByteSize() <= _ITEM_BYTES_MAX
        time: Any = value
        return time.seconds in seconds and 0 <= time.nanos < 1_000_000_000
    if isinstance(value, float):
        return math.isfinite(value)
    if field.message_type is not None:  # the value is in a map
        field = field.message_type.fields_by_name["value"]
    # Sizes and counts have 64 bits. 32-bit fields, such as a priority, can be negative.
    return field.type != FieldDescriptor.TYPE_INT64 or 0 <= value <= limits.AMOUNT_MAX
