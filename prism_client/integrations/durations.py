"""The type of durations in settings that pydantic reads."""

from typing import Annotated

from pydantic import BeforeValidator, ValidationInfo

from prism_client.arguments import to_seconds
from prism_contract.errors import PrismError


def _read(duration: float | str, info: ValidationInfo) -> float:
    try:
        return to_seconds(info.field_name or "duration", duration)
    except PrismError as error:
        raise ValueError(error.message) from error
    # pydantic would propagate a TypeError without the name of the setting.
    except TypeError as error:
        raise ValueError(str(error)) from error


#: A duration in seconds. It can also be given as text, such as "1h30m".
Seconds = Annotated[float, BeforeValidator(_read)]
