"""Runs a target in Python with atheris: `python -m tests.fuzz.run_python NAME [OPTION]… [PATH]…`.

The options are those of libFuzzer.
"""

import importlib
import sys

import atheris

_PACKAGES = ["prism_agent", "prism_client", "prism_contract", "prism_formats", "prism_gateway"]


def main() -> None:
    _, name, *options = sys.argv
    with atheris.instrument_imports(include=_PACKAGES):
        target = importlib.import_module(f"tests.fuzz.targets.{name}")
    # libFuzzer runs this text in a shell when it minimises a corpus.
    command = f"{sys.executable} -m tests.fuzz.run_python {name}"
    atheris.Setup([command, *options], target.run)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
