"""The images of a node: what sandboxes are made from."""
