"""The table of languages, and the operator's file that extends it."""

import tomllib
from typing import Annotated, Any, Final, cast

import msgspec

from prism_client.aio.options import SandboxOptions, make_request
from prism_contract.errors import InvalidArgumentError
from prism_contract.text_files import TextFileError, read_text

#: Writes the options that link OpenSSL, if the image has it. Tasks of HumanEval-X need it.
_FIND_OPENSSL: Final = """
for name in ssl crypto; do
    case $(g++ -print-file-name=lib$name.so) in /*) echo -l$name;; esac
done >_main.flags
"""
#: The unusual name of the source files keeps them apart from the files of a request.
_BUILT_IN: Final[dict[str, dict[str, Any]]] = {
    "python": {"file": "_main.py", "run": ["python3", "_main.py"]},
    "pytest": {"file": "_main.py", "run": ["pytest", "_main.py"]},
    "bash": {"file": "_main.sh", "run": ["bash", "_main.sh"]},
    "nodejs": {"file": "_main.js", "run": ["node", "_main.js"]},
    "cpp": {
        "file": "_main.cpp",
        "setup": _FIND_OPENSSL,
        "compile": ["g++", "-std=c++17", "_main.cpp", "-o", "_main", "@_main.flags", "-lpthread"],
        "run": ["./_main"],
    },
}


class Language(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How to run the programs of a language.

    Attributes:
        file: Name of the file that gets the code.
        run: The command that runs the program.
        compile: The command that runs before it; empty if there is none.
        setup: A shell script that runs first. Its failure is not a verdict.
        image: Image of the sandboxes.
        options: Options of the sandboxes, as in the SDK.
    """

    file: str
    run: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    compile: tuple[str, ...] = ()
    setup: str = ""
    image: str = "host"
    options: dict[str, Any] = msgspec.field(default_factory=dict)


def read_languages(path: str) -> dict[str, Language]:
    """Return the built-in languages, with the changes in a TOML file if there is a path.

    Raises:
        InvalidArgumentError: The file cannot be read, or is not valid.
    """
    languages = {}
    place = path
    try:
        changes = tomllib.loads(read_text(path)) if path else {}
        for name in _BUILT_IN | changes:
            place = f"{path}: [{name}]"
            fields = {**_BUILT_IN.get(name, {}), **changes.get(name, {})}
            languages[name] = language = msgspec.convert(fields, Language)
            make_request(language.image, cast("SandboxOptions", language.options))
    except TextFileError as error:
        raise InvalidArgumentError(f"--run-code-languages: {error}") from None
    except (OSError, ValueError, TypeError, msgspec.MsgspecError, InvalidArgumentError) as error:
        raise InvalidArgumentError(f"--run-code-languages: {place}: {error}") from None
    return languages
