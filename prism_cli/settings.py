"""The values of the global options of one command line."""

import os
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from prism_client.config import ClientConfig


#: The environment variable that the shell sets when it asks for completions.
COMPLETE_VARIABLE: Final = "_PRISMCTL_COMPLETE"


class Format(StrEnum):
    """Output formats."""

    TABLE = "table"
    JSON = "json"
    YAML = "yaml"
    NAME = "name"


@dataclass(frozen=True, slots=True)
class Settings:
    """The values of the global options; None for an option that was not given."""

    api: str | None = None
    project: str | None = None
    region: str | None = None
    output: Format | None = None
    request_timeout: float | None = None
    verbose: bool = False

    @property
    def format(self) -> Format:
        """The output format; a table by default."""
        return self.output or Format.TABLE

    def name_of(self, sandbox: str) -> str:
        """Return a sandbox's name for a hint: REGION/NAME if the command line names one region."""
        from prism_contract.regions import HERE, is_region_pattern

        if not self.region or self.region == HERE or is_region_pattern(self.region):
            return sandbox
        return f"{self.region}/{sandbox}"

    def client_config(self, token: str | None = None) -> "ClientConfig":
        """Return where the cluster is, from the options, the environment and the context file.

        Args:
            token: Token to use instead of the one in the environment or the stored one.

        Raises:
            InvalidArgumentError: An address is not HOST:PORT.
            ClientError: The context file is invalid.
        """
        from prism_client.config import load_config

        config = load_config(self.api, self.request_timeout, token, self.project, self.region)
        if token is not None or "PRISM_TOKEN" in os.environ or not config.token:
            return config
        from prism_client.renewal import renew_token

        return renew_token(config)
