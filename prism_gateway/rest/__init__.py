"""The REST API at /v1, which follows from the HTTP annotations of the protos.

Unlike protobuf's own JSON, responses have default values, and 64-bit integers as numbers.
JavaScript rounds those above 2^53, so an id must never be such an integer.
"""
