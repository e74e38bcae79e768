"""Hard links of an image, below the layers of a hostile node."""

import pytest

from prism_agent.data.images.image import Image
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.image_links import ImageLinks
from prism_agent.data.snapshots.tree import apply
from tests.unit.agent.data.snapshots.builders import LINKED, ROOT, new


@pytest.mark.parametrize("origin", [None, b"elsewhere"])
def test_a_root_with_a_false_origin_causes_no_endless_loop(
    monkeypatch: pytest.MonkeyPatch, origin: bytes | None
) -> None:
    monkeypatch.setattr(ImageLinks, "_search", lambda *_: {b"entry": [b"name"]})
    tree = dict(apply({}, [new(b"", {}, origin)]))
    ImageLinks(0).add_to(tree, {b"entry": LINKED}, Image("test", "", ()), Budget(lambda: None))
    assert tree[ROOT].files == {b"name": LINKED}
