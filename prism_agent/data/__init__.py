"""The saved data of a node, with a folder for each step (docs/data.md).

- `chunks` stores bytes by their digests, fetches missing ones, and serves them to the kernel.
- `images` makes images of layers, which are sequences of chunks.
- `disks` has what sandboxes write, and `snapshots` saves that.
- `replicas` gets objects from other nodes, and reports to the leader which ones are here.
- `object_store` writes objects to S3, and reads them there.
"""
