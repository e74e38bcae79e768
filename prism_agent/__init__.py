"""The node daemon `prism-agent`: creates, limits, monitors and deletes the sandboxes of a node."""
