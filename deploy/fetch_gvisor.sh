#!/bin/sh
# Installs the static runsc program of gVisor from Debian 13 (trixie). The version in Debian 12, from
# 2022, has no statx, so coreutils fail inside sandboxes.
# `make up` does not need gVisor.
set -eu

usage() {
  cat <<'USAGE'
Usage: deploy/fetch_gvisor.sh [DIRECTORY]

Installs gVisor's runsc to DIRECTORY. The default is /usr/local/lib/prism for root, and
~/.local/lib/prism for other users. prism-agent looks in both. For another directory, add it to PATH or
set PRISM_RUNSC to the path of runsc. Does nothing if DIRECTORY has a recent runsc.

Examples:
  deploy/fetch_gvisor.sh
  deploy/fetch_gvisor.sh "$HOME/bin"
USAGE
}

fail() {
  echo "fetch_gvisor: $*" >&2
  exit 1
}

case ${1:-} in
-h | --help)
  usage
  exit 0
  ;;
-*) fail "unknown option $1; see --help" ;;
esac
[ $# -le 1 ] || fail "too many arguments; see --help"

# The oldest release that works. `runsc --version` prints it as release-YYYYMMDD.N.
oldest=20240729

release_of() { # Prints the release date of a runsc program, or nothing if it is unknown.
  timeout 10 "$1" --version 2>/dev/null |
    sed -n 's/^runsc version .*\([0-9]\{8\}\)\..*/\1/p' | head -n 1
}

is_new_enough() {
  release=$(release_of "$1")
  [ -n "$release" ] && [ "$release" -ge "$oldest" ]
}

if [ $# -eq 1 ]; then
  target=$1
elif [ "$(id -u)" -eq 0 ]; then
  target=/usr/local/lib/prism
else
  target=$HOME/.local/lib/prism
fi
if [ -x "$target/runsc" ] && is_new_enough "$target/runsc"; then
  echo "fetch_gvisor: $target/runsc is already installed, release $(release_of "$target/runsc")"
  exit 0
fi

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 143' TERM
trap 'exit 130' INT
"$(dirname "$0")/unpack_debian.sh" trixie "$scratch/root" runsc
is_new_enough "$scratch/root/usr/bin/runsc" ||
  fail "the runsc of Debian 13 is older than $oldest, or does not run on this machine"

mkdir -p "$target"
# Replace the file atomically, because sandboxes may start at the same time.
cp "$scratch/root/usr/bin/runsc" "$target/.runsc.$$"
chmod 0755 "$target/.runsc.$$"
mv "$target/.runsc.$$" "$target/runsc"
echo "fetch_gvisor: installed $target/runsc, release $(release_of "$target/runsc")"
