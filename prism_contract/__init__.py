"""Definitions that clients and daemons must agree on. Each module is a part of the Python SDK."""

import os

__version__ = "0.2.0"

# gRPC reads this variable when it is imported, which happens later. Otherwise gRPC writes lines to
# standard error for every client that connects without TLS or with a certificate of another CA.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
