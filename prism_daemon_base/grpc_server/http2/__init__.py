"""HTTP/2 connections as state machines, and the protocol that connects them to sockets."""
