"""Builds the documentation site in build/site/html: `make site`.

The pages of docs/ are written for a forge. This script copies them, and adds what Sphinx needs.
"""

import os
import posixpath
import re
import shutil
import sys
from collections.abc import Iterator
from html import escape
from importlib import metadata
from pathlib import Path

from deploy.site import references
from prism_gateway.rest.openapi import describe_api

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build" / "site"
_LINK = re.compile(r"(?<=\]\()(?!https?:)[^)#\s]+")
#: A row of a table that begins with a link to a page. In a README, it is an entry of the menu.
_ENTRY = re.compile(r"^\| \[([^\]]+)\]\(([^)#]+\.md)\) \|", re.M)
#: The reference of the SDK follows this row of the front page.
_LAST_ROW = re.compile(r"^\| \[[^\]]+\]\(cli\.md\).*\n", re.M)
_SDK_ROW = "| [SDK reference](reference/sdk.md) | every class, method and error of the SDK |\n"
_OPENAPI = "\n## OpenAPI\n\nThe same description for programs is {download}`openapi.json`.\n"
_ORPHAN = "---\norphan: true\n---\n\n"
_LANGUAGES = {".py": "python", ".h": "c", ".c": "c", ".toml": "toml", ".yaml": "yaml", ".sh": "sh"}


def site_path(path: str) -> str:
    """Return the place on the site of a file or a folder of the repository."""
    if path.startswith("docs/images/") or path.endswith(".md"):
        return re.sub(r"README\.md$", "index.md", path).removeprefix("docs/")
    return f"files/{path.replace('.', '-')}.md"


def collect(root: Path) -> dict[str, str]:
    """Return the text of each page of docs/ and of each file that they link to, by its place."""
    pages: dict[str, str] = {}
    waiting = [path.relative_to(root).as_posix() for path in (root / "docs").rglob("*.md")]
    while waiting:
        path = waiting.pop()
        if site_path(path) in pages or path.startswith("docs/images/"):
            continue
        text, linked = _convert_links(root, path, _as_markdown(root, path))
        waiting += linked
        if path == "docs/README.md":
            text = _LAST_ROW.sub(lambda row: row[0] + _SDK_ROW, text)
        if path.endswith("README.md"):
            text += "".join(_menus(text))
        elif path.startswith("docs/adr/") or not path.endswith(".md"):
            text = _ORPHAN + text  # too many for the menu
        pages[site_path(path)] = text
    return pages


def _as_markdown(root: Path, path: str) -> str:
    file = root / path
    if file.is_dir():
        names = sorted(each.name for each in file.iterdir() if each.is_file())
        return f"# {path}\n\n" + "".join(f"- [{name}]({file.name}/{name})\n" for name in names)
    text = file.read_text(encoding="utf-8")
    if file.suffix == ".md":
        return text
    return f"# {path}\n\n````{_LANGUAGES.get(file.suffix, '')}\n{text}````\n"


def _convert_links(root: Path, path: str, text: str) -> tuple[str, list[str]]:
    """Return the text with links for the site, and the files of the repository that it links to."""
    linked = []

    def convert(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(path), link[0]))
        if not (root / target).exists():
            raise SystemExit(f"site: {path} links to {link[0]}, which does not exist")
        if target == "README.md":
            raise SystemExit(f"site: {path} links to README.md; link to a page of docs/ instead")
        linked.append(target)
        return posixpath.relpath(site_path(target), posixpath.dirname(site_path(path)) or ".")

    # Every second part is a code block.
    parts = re.split(r"(?ms)(^````.*?^````$|^```.*?^```$)", text)
    parts[::2] = [_LINK.sub(convert, part) for part in parts[::2]]
    parts[1::2] = map(_convert_drawing, parts[1::2])
    return "".join(parts), linked


def _convert_drawing(block: str) -> str:
    """Return a code block with line drawings as HTML that prism.css scales; others unchanged."""
    opening, *lines, _ = block.splitlines()
    if opening != "```" or not re.search("[─│]", block):
        return block
    drawing = escape("\n".join(lines))
    columns = max(map(len, lines))
    html = f'<div class="drawing" style="--columns: {columns}"><pre>{drawing}</pre></div>'
    return f"```{{raw}} html\n{html}\n```"


def _menus(text: str) -> Iterator[str]:
    """Yield a part of the menu for each section of a README."""
    for section in text.split("\n## "):
        if entries := [f"{title} <{page}>\n" for title, page in _ENTRY.findall(section)]:
            caption = "" if section.startswith("#") else f":caption: {section.splitlines()[0]}\n"
            yield f"\n```{{toctree}}\n:hidden:\n{caption}\n{''.join(entries)}```\n"


def _copy_licences(html: Path) -> None:
    """Add the licences of Prism, and of the packages whose scripts and styles the site has."""
    shutil.copy(ROOT / "LICENSE", html)
    for name in ("furo", "pygments", "sphinx"):
        [licence] = (it for it in metadata.files(name) or () if it.match("licenses/LICENSE*"))
        shutil.copy(licence.locate(), html / "_static" / f"LICENSE-{name}.txt")


def main() -> int:
    from sphinx.cmd.build import build_main

    source = BUILD / "source"
    html = BUILD / "html"
    for folder in (source, html):
        shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(ROOT / "docs" / "images", source / "images")
    pages = collect(ROOT)
    pages |= {f"reference/{name}": text for name, text in references.sdk_pages().items()}
    pages["api.md"] += _OPENAPI
    (source / "openapi.json").write_bytes(describe_api())
    for path, text in pages.items():
        (source / path).parent.mkdir(parents=True, exist_ok=True)
        (source / path).write_text(text, encoding="utf-8")
    # Warnings are errors: a link to a missing heading, or a page that no menu has.
    options = ["--quiet", "--fail-on-warning", "--fresh-env", "--doctree-dir", BUILD / "doctrees"]
    options += ["--conf-dir", Path(__file__).parent, source, html]
    status = build_main([os.fspath(each) for each in options])
    if status == 0:
        _copy_licences(html)
        print(f"site: {len(pages)} pages; open {html / 'index.html'}")
    return status


if __name__ == "__main__":
    sys.exit(main())
