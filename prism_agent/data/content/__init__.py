"""The content store of a node: all its images, data sets, snapshots and downloads.

A *record* gives a name to some blobs. A *lease* keeps blobs while work uses them. The *collector*
removes all other blobs, and evicts the records that are caches. What it cannot remove counts for
the *account* of a project.

There is one store, as in containerd, so that no snapshot fails for lack of space beside an unused
cache. It knows blobs and no formats: what differs is in the subclasses of `Kind`.

The invariants:

- A blob stays while a record, a lease or a sandbox has it. Work takes a lease before it looks for a
  blob or adds one. The collector begins only after the agent has found its sandboxes again.
- Data reaches the disk before its record counts. Until then, the record has the id of the current
  boot, and a reboot deletes it. Downloads and partial copies promise no data: each read verifies
  its chunk.
- A deletion reaches the disk before its data goes, so a power failure revives no empty record.
- Only unused caches are evicted: pulled images, downloads, partial replicas, and the layers of
  interrupted transfers. If that frees too little, new data is refused. Reads, diffs and snapshots
  of steps are limited only by the reserve of the disk.
- Data that two projects have counts in full for both, and a digest opens no data of another one.
- The event loop never waits for an fsync.
"""
