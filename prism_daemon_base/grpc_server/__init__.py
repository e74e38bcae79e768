"""The gRPC server of the daemons. It uses nghttp2, and serves calls in the event loop.

nghttp2 does the framing and flow control, and no I/O. `http2/connection.c` collects the events of
all calls of a connection, so calls that arrive together share one crossing from C to Python.
Handlers see the interface of grpc.aio. Requests may be compressed; responses never are
(docs/adr/0002).
"""
