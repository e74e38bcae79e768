#!/bin/sh
# Builds the Debian package: deploy/package/build.sh [DIRECTORY]. The package is written to dist/ or to
# that directory. Needs pip, hatchling, a C compiler and dpkg-deb, but no root.
#
# /opt/prism is a virtual environment with the packages for several versions of Python. The one that the
# system has uses its own directory (lib/python3.X), so one package fits several distributions, and the
# installation downloads nothing.
#
# EXTRAS names optional dependencies of pyproject.toml that the package should include, separated by commas.
# With a cross-compiler in CC, the package is for its processor.
set -eu
cd "$(dirname "$0")/../.."
# The package keeps the modes of the files that pip writes, and all users must be able to read them.
umask 022

# Debian 12, Ubuntu 24.04, Debian 13.
versions=${PYTHON_VERSIONS:-3.11 3.12 3.13}
python=${PYTHON:-python3}
target=${1:-dist}
mkdir -p "$target"
target=$(cd "$target" && pwd)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM
root=$scratch/root
version=$("$python" -c 'import prism_contract; print(prism_contract.__version__)')
# shellcheck disable=SC2086  # it may have options
triplet=$(${CC:-cc} -dumpmachine)
machine=${triplet%%-*}
case $machine in
  x86_64) architecture=amd64 ;;
  aarch64) architecture=arm64 ;;
  *)
    echo "package: Prism supports x86_64 and aarch64, not $machine" >&2
    exit 1
    ;;
esac

echo "package: building Prism $version for $architecture"
# Without isolation, so that pip does not download the build tool again.
"$python" -m pip wheel -q --disable-pip-version-check --no-build-isolation --no-deps \
  -w "$scratch/wheels" .

set --
# Wheels for any C library up to that of Debian 12.
for minor in 36 35 34 31 28 27 26 24 17 12 5; do
  set -- "$@" --platform "manylinux_2_${minor}_$machine"
done
set -- "$@" --platform "manylinux2014_$machine" --platform "linux_$machine"
packages=""
daemons=$(ls "$scratch"/wheels/prism_sandboxes-[0-9]*.whl)
for each in $versions; do
  echo "package: collecting the packages for Python $each"
  site=$root/opt/prism/lib/python$each/site-packages
  # All versions get the same packages, so pip looks for them only once.
  "$python" -m pip install -q --disable-pip-version-check --no-compile --no-warn-conflicts \
    --target "$site" --python-version "$each" --only-binary :all: "$@" \
    ${packages:+--no-deps -r "$packages"} -c constraints.txt \
    "${daemons}[s3,traces${EXTRAS:+,$EXTRAS}]"
  rm -rf "$site/bin"
  if [ -z "$packages" ]; then
    packages=$scratch/packages
    "$python" -m pip freeze --path "$site" | grep -v '^prism-sandboxes' >"$packages"
  fi
done
"$python" deploy/package/layout.py "$root"
installed_kib=$(du -sk "$root" | cut -f1)
mkdir -m 755 "$root/DEBIAN"
sed -e "s/@VERSION@/$version/" -e "s/@ARCHITECTURE@/$architecture/" -e "s/@SIZE@/$installed_kib/" \
  deploy/package/control >"$root/DEBIAN/control"
install -m 755 deploy/package/postinst deploy/package/prerm deploy/package/postrm "$root/DEBIAN"
for each in "$root"/etc/prism/*; do
  echo "/etc/prism/${each##*/}"
done >"$root/DEBIAN/conffiles"
file=$target/prism-sandboxes_${version}_$architecture.deb
# zstd unpacks several times as fast as xz.
dpkg-deb --root-owner-group -Zzstd --build "$root" "$file" >/dev/null
echo "package: $file"
