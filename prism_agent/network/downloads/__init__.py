"""The downloads of sandboxes: their cache, and recordings.

An *answer* is the stored HTTP response to one request; the classes and the protos use this name.
Its *key* is a digest of the request, which is not stored. Sandboxes share the responses of one
*scope*: a project's cache, or a recording.

The proxy resolves names with the node's `--dns-servers`, and not with its `/etc/hosts`. Hosts see
the `User-Agent` `prism`, and requests for responses without compression. Server-sent events are
never stored. On one node, a project can use four recordings of the largest size at a time.
"""
