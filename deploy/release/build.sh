#!/bin/sh
# Builds all files of a release in dist/prism-VERSION: `make release` (docs/releasing.md). Uploads nothing.
# BUILDER and BASE are those of deploy/container/build.sh.
set -eu
cd "$(dirname "$0")/../.."

if [ -n "$(git status --porcelain)" ]; then
  echo "release: the checkout has changes; commit or remove them (git status)" >&2
  exit 1
fi
deploy/container/build.sh --check
checkout=$PWD
tools=$checkout/build/tools
commit=$(git rev-parse HEAD)
kept=$checkout/build/release/$commit
if [ ! -d "$kept/arm64" ] && { [ "$(uname -m)" != x86_64 ] || ! command -v mmdebstrap >/dev/null ||
  ! command -v aarch64-linux-gnu-gcc >/dev/null || [ ! -e /usr/aarch64-linux-gnu/lib/libc.a ]; }; then
  echo "release: use an x86-64 machine, and run: apt install gcc-aarch64-linux-gnu libc6-dev-arm64-cross mmdebstrap" >&2
  exit 1
fi
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM

# A copy of the commit: no file that git ignores can get into the release.
mkdir "$scratch/source"
git archive HEAD | tar -C "$scratch/source" -x
cd "$scratch/source"
version=$(python -c 'import prism_contract; print(prism_contract.__version__)')

# Each step writes into $files. Its folder in $kept appears when it is complete, and stays if a later step fails.
files=$kept/.unfinished
step() {
  if [ -d "$kept/$1" ]; then
    echo "release: $1: kept from the last attempt"
    return
  fi
  echo "release: $1, into $kept/$1"
  rm -rf "$files"
  mkdir -p "$files"
  "build_$1"
  mv "$files" "$kept/$1"
}

build_documents() {
  python -m deploy.release.notes "$commit" >"$files/NOTES.md"
  git -C "$checkout" archive --prefix="prism-$version/" -o "$files/prism-$version-source.tar.gz" "$commit"
  cp LICENSE deploy/helm/prism
  helm package deploy/helm/prism --destination "$scratch" >/dev/null
  mv "$scratch/prism-$version.tgz" "$files/prism-$version-chart.tgz"
  PYTHONPATH=$tools/site:proto python -m deploy.site.build >/dev/null
  tar -C build/site --transform "s/^html/prism-$version-docs/" --owner=0 --group=0 -czf "$files/prism-$version-docs.tar.gz" html
}

wheel() { python -m pip wheel -q --disable-pip-version-check --no-build-isolation --no-deps "$@"; }
build_clients() { PRISM_WHEEL=prismctl wheel -w "$files" ./prism_client .; }

for_processor() { # for_processor ARCHITECTURE COMPILER
  export CC="$2"
  echo "release: wheel for $1"
  wheel -w "$scratch/wheel-$1" .
  # This finds the oldest C library with which the wheel works, and writes it into the name, as PyPI demands.
  # nghttp2 reads hostile input, so it stays a library of the system, which gets security updates.
  PATH=$tools/release/bin:$PATH PYTHONPATH=$tools/release python -m auditwheel repair \
    --exclude libnghttp2.so.14 -w "$files" "$scratch/wheel-$1"/*.whl
  PYTHON=python deploy/package/build.sh "$files"
  echo "release: SBOM for $1"
  dpkg-deb -x "$files/prism-sandboxes_${version}_$1.deb" "$scratch/package"
  PYTHONPATH=$tools/release python -m deploy.release.sbom "$scratch/package" >"$files/prism-$version-$1.cdx.json"
  rm -rf "$scratch/package"
}

build_amd64() { for_processor amd64 cc; }

build_arm64() {
  # The cross-compiler brings a C library, but no nghttp2.
  arm64=$scratch/arm64
  sources=/etc/apt/sources.list.d/debian.sources
  [ -e "$sources" ] || sources=/etc/apt/sources.list
  mmdebstrap --quiet --variant=extract --architectures=arm64 --include=libnghttp2-dev bookworm "$arm64" "$sources"
  for_processor arm64 "aarch64-linux-gnu-gcc -idirafter $arm64/usr/include -L$arm64/usr/lib/aarch64-linux-gnu"
}

build_image() {
  image=$files/prism-$version-image-amd64.tar
  ARCHIVE=$image deploy/container/build.sh "$kept/amd64/prism-sandboxes_${version}_amd64.deb" "localhost/prism:$version"
  gzip -n "$image"
}

for name in documents clients amd64 arm64 image; do
  step "$name"
done

mkdir "$scratch/all"
cp "$kept"/*/* "$scratch/all"
(cd "$scratch/all" && sha256sum -- * >"$scratch/SHA256SUMS")
mv "$scratch/SHA256SUMS" "$scratch/all"
target=$checkout/dist/prism-$version
mkdir -p "$checkout/dist"
rm -rf "$target"
mv "$scratch/all" "$target"
rm -rf "$checkout/build/release"
ls -sh1 "$target"
echo "release: $target"
