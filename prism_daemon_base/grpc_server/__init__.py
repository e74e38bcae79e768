"""The gRPC server of the daemons: HTTP/2 by nghttp2, and calls served in the event loop."""
