#!/bin/sh
# Installs the official files of the gVisor release that Prism recommends.
# `make up` does not need gVisor.
set -eu

usage() {
  cat <<'USAGE'
Usage: deploy/fetch_gvisor.sh [--debian] [DIRECTORY]

Installs gVisor's runsc to DIRECTORY. The default is /usr/local/lib/prism for root, and
~/.local/lib/prism for other users. prism-agent looks in both. For another directory, add it to PATH or
set PRISM_RUNSC to the path of runsc. Does nothing if DIRECTORY has this release or a later one.

  --debian       Install the old release of Debian 13. It needs only a mirror of Debian.

Environment variables:
  GVISOR_MIRROR  The URL to use in place of https://storage.googleapis.com/gvisor/releases/release.
  GVISOR_SHA512  The digest that the archive must have. The default is the one published next to it.

Examples:
  deploy/fetch_gvisor.sh
  deploy/fetch_gvisor.sh "$HOME/bin"
USAGE
}

fail() {
  echo "fetch_gvisor: $*" >&2
  exit 1
}

# The dates are RECOMMENDED and OLDEST in prism_agent/runtime/gvisor/release.py.
wanted=20260817
fetch=fetch_official
if [ "${1:-}" = --debian ]; then
  wanted=20240729
  fetch=fetch_debian
  shift
fi
case ${1:-} in
-h | --help)
  usage
  exit 0
  ;;
-*) fail "unknown option $1; see --help" ;;
esac
[ $# -le 1 ] || fail "too many arguments; see --help"

release_of() { # Prints the release date of a runsc program, or nothing if it is unknown.
  timeout 10 "$1" --version 2>/dev/null |
    sed -n 's/^runsc version .*\([0-9]\{8\}\)\..*/\1/p' | head -n 1
}

is_new_enough() {
  release=$(release_of "$1")
  [ -n "$release" ] && [ "$release" -ge "$wanted" ]
}

download() {
  curl --fail --silent --show-error --location --proto-redir =https --connect-timeout 20 \
    --max-time 1800 --output "$2" "$1" ||
    fail "cannot download $1; GVISOR_MIRROR=URL selects a mirror, and --debian an old release"
}

fetch_official() {
  for program in curl bzip2; do
    command -v "$program" >/dev/null || fail "$program not found; run: apt-get install $program"
  done
  url=${GVISOR_MIRROR:-https://storage.googleapis.com/gvisor/releases/release}/$wanted.0/$(uname -m)/gvisor.tar.bz2
  expected=${GVISOR_SHA512:-}
  if [ -z "$expected" ]; then
    case $url in
    https://* | http://127.0.0.1:[0-9]*) ;;
    *) fail "anyone on the way could change both the archive and its digest: use https, or set GVISOR_SHA512" ;;
    esac
    download "$url.sha512" "$scratch/digest"
    expected=$(cut -d ' ' -f 1 "$scratch/digest")
  fi
  download "$url" "$scratch/archive"
  actual=$(sha512sum <"$scratch/archive" | cut -d ' ' -f 1)
  [ "$actual" = "$expected" ] || fail "$url has the SHA-512 digest $actual, but must have $expected"
  tar -xjf "$scratch/archive" -C "$scratch/files" --no-same-owner --no-same-permissions
}

fetch_debian() {
  "$(dirname "$0")/unpack_debian.sh" trixie "$scratch/root" runsc
  mv "$scratch/root/usr/bin/runsc" "$scratch/files"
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

# The users of sandboxes execute these files.
umask 022
mkdir -p "$target"
scratch=$(mktemp -d "$target/.gvisor.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
trap 'exit 143' TERM
trap 'exit 130' INT
mkdir "$scratch/files"
$fetch
chmod -R a+rX "$scratch/files"
is_new_enough "$scratch/files/runsc" ||
  fail "the downloaded runsc is older than $wanted, or does not run on this machine"

# runsc needs the other programs of its release next to it, and sandboxes may start at any time.
# So each release has a directory, and a link is replaced atomically.
rm -rf "$target/gvisor-$wanted"
mv "$scratch/files" "$target/gvisor-$wanted"
ln -s "gvisor-$wanted/runsc" "$scratch/link"
mv "$scratch/link" "$target/runsc"
echo "fetch_gvisor: installed $target/runsc, release $(release_of "$target/runsc")"
