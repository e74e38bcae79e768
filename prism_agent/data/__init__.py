"""The saved data of a node, with a folder for each step (docs/architecture.md).

- `chunks` stores bytes by their digests, fetches missing ones, and serves them to the kernel.
- `content` is the one store above the chunks: records, leases, the collector and the accounts.
- `images` builds images from layers, which are sequences of chunks.
- `disks` holds the files that sandboxes write, and `snapshots` saves these files.
- `replicas` fetches objects from other nodes, and reports this node's replicas to the leader.
- `object_store` writes objects to S3, and reads them there.
- `logs` stores the steps of histories, and `views` reads and compares saved files.
- `workers` runs work on files in processes of their project.
"""
