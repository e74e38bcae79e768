"""No installer may look for one of our names in an index, where anybody can publish that name."""

import re

import pytest
from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager

from tests import needs
from tests.rigs.programs import ROOT, run_program

#: A word that begins like our names, and that is no path, no file and no `NAME @ URL`.
_BARE_NAME = r"""(?<![^\s'"`=(])prism[\w-]*+(?:\[[^\]]*\])?+(?![./*]\S| ?@)"""
_INSTALLER = (
    r"\b(?:(?:pip[3x]?|uv|apt|apt-get)\b[^`#;|&]* (?:install|add|download|wheel)|uvx|pipx run)"
)
_LOOKUP = re.compile(
    rf"{_INSTALLER}(?= )[^`#;|&]*?{_BARE_NAME}"
    # A requirement with an extra or a version, wherever it stands.
    r"|(?<![\w/-])prism[-_]sandboxes(?:[-_]client)?(?:\[[^\]]*\](?! ?@)|[=~<>]=)"
    # A line of a file of requirements.
    r"|^prism[-_]sandboxes(?:[-_]client)?$"
)


@pytest.mark.parametrize("folder", [".", "prism_client"])
def test_no_distribution_requires_one_of_ours(folder: str) -> None:
    project = ProjectMetadata(str(ROOT / folder), PluginManager())
    required = [*project.build.requires, *project.core.dependencies]
    for requirements in project.core.optional_dependencies.values():
        required += requirements
    assert [each for each in required if each.lower().startswith("prism")] == []


@needs.Need("a checkout of git", (ROOT / ".git").exists, "make test in a clone", is_optional=True)
def test_no_page_script_or_message_installs_prism_by_its_name() -> None:
    # The other test reads pyproject.toml as the build does.
    others = (":!pyproject.toml", ":!tests/unit/test_package_names.py")
    search = ("git", "grep", "--untracked", "-Ih", "-B2", "-F", "prism", "--", *others)
    lines = run_program(*search, cwd=ROOT).stdout.replace("\\\n", " ").splitlines()
    words = re.compile("install|add |download |wheel |uvx|pipx|sandboxes")
    assert [line for line in lines if words.search(line) and _LOOKUP.search(line)] == []


@pytest.mark.parametrize(
    ("text", "is_lookup"),
    [
        ("pip install prism-sandboxes", True),
        ("Run `pip install prism_client`.", True),
        ("python -m pip install -q torch 'prism-sandboxes-client'", True),
        ("uv tool install prismctl", True),
        ("uvx --from prism-sandboxes prismctl", True),
        ("apt-get install -y nftables prism-sandboxes", True),
        ("with pip, use `prism-sandboxes[s3]`", True),
        ("prism-sandboxes-client==0.1.0", True),
        ("prism-sandboxes-client", True),
        ("pip install './prism_client[harbor]'", False),
        ("pip install prism_sandboxes-0.1.0-py3-none-any.whl", False),
        ("pip install 'prism-sandboxes[s3] @ git+URL'", False),
        ("pip install 'git+URL#subdirectory=prism_client'", False),
        ("apt install ./prism-sandboxes_0.1.0_amd64.deb && prismctl up", False),
        ("pip uninstall prism-sandboxes-client", False),
    ],
)
def test_a_lookup_is_recognised(text: str, is_lookup: bool) -> None:
    assert bool(_LOOKUP.search(text)) == is_lookup
