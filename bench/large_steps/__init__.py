"""Measures steps of real sizes: replication, restores, neighbours and the loss of a node.

Each case runs once with another node as the replica, and once with an object store behind 40 ms of
latency. The store is SeaweedFS if `weed` is in PATH, and otherwise moto, which is too slow for real
figures. A case times the wait from the end of a command to its response, beside `tar` with `zstd
-1` without a sync. It compares whole trees after each restore and recovery, and a wrong tree fails
the run. The full size needs root, `zstd` and 20 GB of disk space.
"""
