"""Build hook of prism_client/pyproject.toml: collects the files of the Python SDK's wheel."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

#: Folders of the repository, with the names of their packages.
PACKAGES = {
    "prism_client": "prism_client",
    "prism_contract": "prism_contract",
    "prism_formats": "prism_formats",
    "proto/prism": "prism",
}
_OTHER_FILES = ("pyproject.toml", "README.md")


class ClientWheelHook(BuildHookInterface[Any]):
    """Adds the files. With `pip install -e`, Python imports them from the checkout instead."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Tell hatchling where each file goes."""
        if self.target_name != "wheel":
            raise SystemExit(
                "prism: the Python SDK is built from a whole checkout, so there is no source "
                "distribution. Build a wheel: pip wheel --no-deps ./prism_client"
            )
        checkout = Path(self.root).parent
        build_data["extra_metadata"][str(checkout / "LICENSE")] = "LICENSE"
        if version == "editable":
            return
        for folder, package in PACKAGES.items():
            for file in sorted((checkout / folder).rglob("*")):
                path = file.relative_to(checkout / folder)
                if file.is_dir() or "__pycache__" in path.parts or path.name in _OTHER_FILES:
                    continue
                build_data["force_include"][str(file)] = f"{package}/{path.as_posix()}"
