"""File formats that both the Python SDK and the nodes read: tar archives, Dockerfiles, YAML.

They have a package of their own, because the agent runs as root and must not import the SDK.
"""
