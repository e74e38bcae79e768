"""Writes the pages that only the site has: the reference of the SDK."""

import prism_client


def sdk_pages() -> dict[str, str]:
    """Return the pages for all that `prism_client` exports, by file name."""
    groups: dict[str, list[str]] = {"Classes": [], "Asyncio": [], "Values": [], "Errors": []}
    first = ("Sandbox", "Prism", "AsyncSandbox", "AsyncPrism", "SandboxOptions", "PrismError")
    for name in sorted(prism_client.__all__, key=lambda name: [*first, name].index(name)):
        if issubclass(getattr(prism_client, name), Exception):
            groups["Errors"].append(name)
        elif name.startswith("Async"):
            groups["Asyncio"].append(name)
        else:
            groups["Classes" if f"Async{name}" in prism_client.__all__ else "Values"].append(name)
    titles = {
        "Classes": "Sandboxes, execs and files",
        "Asyncio": "The same with asyncio",
        "Values": "Options and results",
        "Errors": "Errors",
    }
    pages = {}
    for group, names in groups.items():
        options = "   :show-inheritance:\n" if group == "Errors" else ""
        blocks = [f".. autoclass:: prism_client.{name}\n   :members:\n{options}" for name in names]
        pages[f"sdk-{group.lower()}.md"] = "# {}\n\n```{{eval-rst}}\n{}```\n".format(
            titles[group], "\n".join(blocks)
        )
    intro = (
        "# SDK reference\n\nAll classes of `prism_client`. [Python SDK](../sdk.md) has examples.\n"
    )
    return {"sdk.md": intro + _contents(pages), **pages}


def _contents(pages: dict[str, str]) -> str:
    return "\n```{{toctree}}\n:maxdepth: 2\n{}\n```\n".format("\n".join(pages))
