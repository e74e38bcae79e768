"""The manifests of a snapshot's layers, as another node may have written them."""

import msgspec

from prism_agent.data.snapshots.tree import Change, Tree, apply, below, is_root

_decoder = msgspec.msgpack.Decoder(list[list[Change]])


def run(data: bytes) -> None:
    tree: Tree = {}
    try:
        for changes in _decoder.decode(data):
            tree = apply(tree, changes)
    except (ValueError, msgspec.MsgspecError):
        return
    # All that writes these files relies on this: no path leads through a link, or upwards.
    reached = [path for root in filter(is_root, tree) for path in below(tree, root)]
    assert sorted(reached) == sorted(tree)
    seen = set[bytes]()
    for path, directory in tree.items():
        assert is_root(path) or path.rpartition(b"/")[0] in seen
        assert directory.directories.isdisjoint(directory.files)
        assert {b"", b".", b".."}.isdisjoint((*path.split(b"/"), *directory.files))
        seen.add(path)
