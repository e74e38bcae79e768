"""The gRPC server of the daemons. It uses nghttp2, and serves calls in the event loop."""
