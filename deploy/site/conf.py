"""Settings of Sphinx. deploy/site/build.py collects the pages."""

import re
from pathlib import Path
from typing import Any

from prism_contract import __version__

project = "Prism"
release = __version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]

# Headings get the same anchors as on a forge.
myst_heading_anchors = 4
# Code blocks without a language have commands, output or drawings.
highlight_language = "none"
# It would turn the two hyphens of a flag into a dash.
smartquotes = False

# Docstrings have code in single backticks.
default_role = "literal"
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
napoleon_use_ivar = True
add_module_names = False
python_use_unqualified_type_names = True
python_maximum_signature_line_length = 80
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"Prism {release}"
html_show_copyright = False
html_show_sphinx = False
html_copy_source = False
html_static_path = ["static"]
html_css_files = ["prism.css"]
html_search_scorer = str(Path(__file__).with_name("scorer.js"))
html_theme_options = {"top_of_page_buttons": []}


def convert_docstring(*arguments: Any) -> None:
    """Make reStructuredText of a docstring: an example is code; `*` and `_` are no markup."""
    lines = arguments[-1]
    converted = []
    is_example = False
    for line in lines:
        if line == "Example:":
            converted += [".. code-block:: python", ""]
            is_example = True
            continue
        is_example = is_example and line[:1] in ("", " ")
        escaped = re.sub(r"(`[^`]*`)|\*|_\b", lambda found: found[1] or f"\\{found[0]}", line)
        converted.append(line if is_example else escaped)
    lines[:] = converted


def hide_constructor(*arguments: Any) -> tuple[str, None] | None:
    """Users call only the constructor of a connection. They get all other objects from methods."""
    _, kind, name, _, _, signature, _ = arguments
    is_hidden = signature and kind in ("class", "exception") and not name.endswith("Prism")
    return ("", None) if is_hidden else None


def setup(app: Any) -> None:
    app.connect("autodoc-process-signature", hide_constructor)
    app.connect("autodoc-process-docstring", convert_docstring, priority=100)  # before Napoleon
