"""The settings of the E2B API."""

from dataclasses import dataclass
from typing import Final

from prism_gateway.e2b.access import Access
from prism_gateway.e2b.keys import Keys

#: The template that the package `e2b-code-interpreter` uses if the client names none.
INTERPRETER_TEMPLATE: Final = "code-interpreter-v1"
#: Templates of E2B itself, which the gateway maps to the image of `--e2b-image`.
OWN_TEMPLATES: Final = frozenset({"base", INTERPRETER_TEMPLATE})
#: The version of `envd` whose protocol the gateway speaks.
ENVD_VERSION: Final = "0.6.4"
#: All addresses.
EVERYWHERE: Final = "0.0.0.0/0"


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of the E2B API.

    Attributes:
        access: Issues the tokens for single sandboxes.
        keys: The API keys that are valid.
        image: Image of the template `base`, and of all other templates of E2B itself.
        domain: The domain that clients append to `PORT-SANDBOX.`, with the port unless it is 443.
        has_internet: Whether sandboxes can connect to the internet, unless the client forbids it.
        image_key: Key of the metadata whose value is the image of a new sandbox; empty if there is
            none.
        history_s: The option `history` of new sandboxes; None means its default.
        model: The option `model` of new sandboxes; empty if there is none.
    """

    access: Access
    keys: Keys
    image: str
    domain: str
    has_internet: bool
    image_key: str = ""
    history_s: float | None = None
    model: str = ""
