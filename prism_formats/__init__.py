"""File formats that both the Python SDK and the nodes read: tar archives, Dockerfiles, YAML."""
