"""The content store of a node: all its images, data sets, snapshots and downloads.

A *record* gives a name to some blobs. A *lease* keeps blobs while work uses them. The *collector*
removes all other blobs, and evicts the records that are caches. What it cannot remove counts for
the *account* of a project. docs/data.md lists the invariants.

There is one store, as in containerd, so that no snapshot fails for lack of space beside an unused
cache. It knows blobs and no formats: what differs is in the subclasses of `Kind`.
"""
