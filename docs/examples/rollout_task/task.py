"""A task for rollouts.py: the library idna has a bug, so that "faß.de" becomes another domain.

Your tasks have an image with the repository and its tools. This one runs without the internet: it
copies idna and pytest from this machine (`pip install idna pytest`), and needs git on the nodes.
"""

import asyncio
import contextlib
import importlib.util
import itertools
import tempfile
from pathlib import Path

import idna

from prism_client import AsyncPrism, AsyncSandbox, NotFoundError


def names_of(*words: str) -> list[str]:
    return [f"{first}.{second}.example" for first, second in itertools.product(words, repeat=2)]


# The model gets the first names as a data set. The answers for the last ones are in no sandbox.
# The three sets share no word, because each word of a name is encoded by itself.
DATA = names_of("faß", "straße", "bücher", "βόλος", "例え", "plain")
HIDDEN = names_of("groß", "λόγος")
HELD_OUT = names_of("maße", "grüße", "κόσμος", "café", "試験", "other")
REQUIRED_TESTS = {f"test_{number}" for number in range(len(HIDDEN))}
ANSWERS = [idna.encode(name).decode() for name in HELD_OUT]

HISTORY = """
rm -rf idna/__pycache__; git init -q; git add .; git commit -qm 'The right code'; git tag fixed
sed -i 's/prefix + _punycode(label)/prefix + _punycode(label.casefold())/' idna/core.py
git checkout -q --orphan task; git commit -qam 'The task'
"""
# Deleting a branch is not enough: tags, the reflog and unreachable objects have the solution too.
FORGET_HISTORY = "rm -rf .git; git init -q; git add .; git commit -qm 'The task'"
# The image has the solution too: pip includes idna, also in its wheel, and libidn2 does the same.
# These are the usual places. Search your own image for more: `find / -name 'idna*'`.
REMOVE_COPIES = """
rm -rf /usr/{,local/}lib*/python3*/{*-packages/{,*/_vendor/}idna,ensurepip}
rm -rf /usr/share/python-wheels /usr/lib*/{,*/}libidn2.*
"""
ENV = {
    "PYTHONPATH": "/repo:/opt/tools",
    "EMAIL": "task@example.org",
    "GIT_AUTHOR_NAME": "Task",
    "GIT_COMMITTER_NAME": "Task",
}


def tests_for(names: list[str]) -> str:
    return "import idna\n" + "".join(
        f"def test_{number}(): assert idna.encode({name!r}) == {idna.encode(name)!r}\n"
        for number, name in enumerate(names)
    )


async def copy_module(sandbox: AsyncSandbox, name: str, directory: str) -> None:
    if (module := importlib.util.find_spec(name)) is None:
        raise ModuleNotFoundError(f"this example needs {name}: pip install idna pytest")
    path = module.origin.removesuffix("/__init__.py")
    await sandbox.files.make_directory(directory)
    await sandbox.files.upload(path, directory)


async def install(sandbox: AsyncSandbox) -> None:
    """Give a sandbox the repository, whose history has the solution."""
    await sandbox.exec(REMOVE_COPIES, bash=True, check=True)
    for name in ("pytest", "_pytest", "py", "pluggy", "iniconfig", "packaging", "pygments"):
        await copy_module(sandbox, name, "/opt/tools")
    await copy_module(sandbox, "idna", "/repo")
    await sandbox.files.write("/repo/tests/test_names.py", tests_for(DATA[:2]))
    await sandbox.exec(f"python3 -m pytest --version; {HISTORY}", cwd="/repo", check=True)


async def remove(prism: AsyncPrism) -> None:
    await prism.snapshots.delete("task-1")
    for data_set in ("idna/names:1", "idna/hidden-tests:1"):
        await prism.images.delete(data_set)


async def prepare(prism: AsyncPrism) -> None:
    """Import two data sets, and save the snapshot "task-1" for an hour."""
    with contextlib.suppress(NotFoundError):
        await prism.snapshots.delete("task-1")  # that of a run that was interrupted
    rows = "".join(f"{name}\t{idna.encode(name).decode()}\n" for name in DATA)
    for data_set, file, text in (
        ("idna/names:1", "names.tsv", rows),
        ("idna/hidden-tests:1", "test_names.py", tests_for(HIDDEN)),
    ):
        with tempfile.TemporaryDirectory() as directory:
            await asyncio.to_thread(Path(directory, file).write_bytes, text.encode())
            await prism.images.import_dir(directory, data_set)
    async with prism.create(env=ENV, memory="256Mi", ttl="30m") as sandbox:
        await install(sandbox)
        await sandbox.exec(FORGET_HISTORY, cwd="/repo", check=True)
        await sandbox.snapshot("task-1", ttl="1h")
