"""Stores the data of this node as chunks, fetches missing ones, and serves them to the kernel.

A *chunk* is up to 256 KiB of data, and its name is its BLAKE3 digest. A *blob* is a sequence of
chunks, such as a layer of an image. Its *index* lists the chunks, and the digest of the index is
the id of the blob. So a node that knows the id can verify all data from peers (docs/adr/0137).
"""
