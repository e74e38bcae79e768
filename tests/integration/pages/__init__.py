"""The examples of docs/sandboxes, on a real cluster."""
