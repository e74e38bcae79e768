"""The downloads of sandboxes: their cache, and recordings (docs/adr/0154 and 0155).

An *answer* is what a host has sent for one HTTP request. Its *key* is a digest of the request,
which is not stored. Sandboxes share the answers of one *scope*: a project's cache, or a recording.
"""
