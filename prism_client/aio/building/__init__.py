"""Builds images from Dockerfiles, in sandboxes.

Buildah, BuildKit and Podman mount an image for each `RUN`, which nobody can do in a sandbox. So
each stage is a sandbox, and the servers know nothing of builds. The Python parsers for Dockerfiles
lack heredocs or need a Go library, so Prism has its own, and `make compare-builds` compares it with
Docker.
"""
