#!/bin/sh
# Checks that clients and daemons of the last release still understand the protos (docs/stability.md).
set -eu
cd "$(dirname "$0")/.."
tag=$(git describe --tags --abbrev=0 --match 'v[0-9]*' 2>/dev/null) || {
  echo "check_compatibility: this checkout has no tag of a release, so nothing was compared"
  exit 0
}
command -v buf >/dev/null || {
  echo "check_compatibility: buf not found, so nothing was compared" >&2
  exit 1
}
released=$(mktemp -d)
trap 'rm -rf "$released"' EXIT
git archive "$tag" proto | tar -C "$released" -x
buf breaking proto --against "$released/proto" >&2 || {
  echo "check_compatibility: these changes break programs of $tag; add fields and calls instead" >&2
  exit 1
}
