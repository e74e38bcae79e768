#!/bin/sh
# Installs the package managers for `make downloads`, which skips those that are missing. Run it as root.
# It uses apt, and micromamba, npm and the Rust toolchain if they are in PATH.
set -eu
target=/usr/local/lib/prism-test-programs # as in scripts.py
has() { command -v "$1" >/dev/null; }

for pair in faketime:faketime gpg-agent:gnupg bundle:ruby-bundler mvn:maven tmux:tmux ssh:openssh-client npm:npm; do
  has "${pair%:*}" || apt-get install -y -q --no-install-recommends "${pair#*:}"
done
[ -d $target/uv ] || "$(dirname "$0")/../../.venv/bin/pip" install --quiet --target $target/uv uv
if has micromamba; then
  [ -d $target/conda ] || micromamba create -qy -p $target/conda -c conda-forge conda mamba pixi go-nocgo
  [ -d $target/java ] || micromamba create -qy -p $target/java -c conda-forge --no-deps gradle maven
fi
if has npm; then
  [ -d $target/npm ] || npm install --global --prefix $target/npm yarn pnpm@10 bun
  [ -d $target/berry ] || npm install --global --prefix $target/berry @yarnpkg/cli-dist
fi
if has rustc && [ ! -d $target/rust ]; then
  toolchain=$(rustc --print sysroot)
  if [ "$toolchain" != /usr ]; then
    mkdir $target/rust
    cp -a "$toolchain/bin" "$toolchain/lib" $target/rust
  fi
fi
