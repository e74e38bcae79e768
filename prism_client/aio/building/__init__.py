"""Builds images from Dockerfiles, in sandboxes.

Buildah, BuildKit and Podman mount an image for each `RUN`, which nobody can do in a sandbox. So
each stage is a sandbox, and the servers know nothing of builds. The Python parsers for Dockerfiles
lack heredocs or need a Go library, so Prism has its own, and `make compare-builds` compares it with
Docker.

Besides the differences in docs/sandboxes/images.md, that comparison finds these:

- Cache mounts: a project has up to 8 volumes `build-cache-…` on a node, and a full one is emptied.
  `sharing=private` waits like `locked`. On ext4, each such `RUN` copies the files of the stage. The
  cache ends with the build if the agent has no root, if another kind of mount is inside or above
  it, or with `sharing=locked` in an image without `flock`.
- `RUN` is killed after `--run-timeout`. Its changes to bind mounts are discarded. Those to
  `/etc/hosts` and `/dev/shm` reach later commands, but not the image. Processes that it leaves are
  killed only if the image has `/bin/sh`.
- `ADD` of a URL uses no proxy, and fetches no submodules. Without `--checksum`, later instructions
  are not cached.
- `ADD` of an archive fails for a path with `..` or through a link. `--chown` applies only to the
  new destination, as in Docker 26.
- The image gets no named pipes, `/etc/hosts`, `/etc/hostname` or `/etc/resolv.conf`. It always has
  `/etc` and the base image's `VOLUME` directories. `COPY --from=STAGE / /` leaves out `/dev`,
  `/proc` and `/sys`.
- Instructions and heredocs must be UTF-8, and heredocs get LF instead of CRLF. The output has no
  colors. `MAINTAINER` sets the label `maintainer`.
- A `--chmod` with an invalid mode, and an `ENV` with an empty name, are errors.
- Prism lacks these bugs of Docker 26: `ARG A=1 B=$A` gives `B` a value; a `LABEL` never reaches
  another stage; `COPY a sub/.` makes a directory; `COPY dir/none*`, a wildcard over a broken link,
  and `--chown=NAME` in `scratch` do not fail; a file that `.dockerignore` excludes again after an
  exception is left out, and is not an empty file.

A stage never starts again without its files. So a build fails if its node is lost, and refuses
`on_node_loss`, `on_preemption="requeue"` and volumes on network storage.
"""
