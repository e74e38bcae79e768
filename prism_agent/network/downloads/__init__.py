"""The downloads of sandboxes: their cache, and recordings.

An *answer* is the stored HTTP response to one request; the classes and the protos use this name.
Its *key* is a digest of the request, which is not stored. Sandboxes share the responses of one
*scope*: a project's cache, or a recording.
"""
