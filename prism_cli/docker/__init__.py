"""`prismctl docker`: Docker's Engine API on a local socket, with sandboxes as its containers.

Requests and responses follow version 1.44 of Docker's OpenAPI description. See docs/adr/0147.
"""
