"""For each program a script that installs a package of the mirror, and prints "hello"."""

from pathlib import Path
from typing import NamedTuple

from tests.rigs.apt import apt_script
from tests.rigs.downloads import HOST, URL

#: Filled by install.sh. It is below /usr, so that the image `host` has it.
PROGRAMS = Path("/usr/local/lib/prism-test-programs")
SIGNED = "signed-by=/tmp/key.gpg"


class Script(NamedTuple):
    """A script, the program that it needs, and its folder in `PROGRAMS`; empty: the system's."""

    program: str
    folder: str
    text: str


def _node(program: str, folder: str, command: str) -> Script:
    text = f"""
        export NPM_CONFIG_REGISTRY={URL}/npm/; echo '{{}}' > package.json
        {command} greeting >&2; node -e 'require("greeting")'
    """
    return Script(program, folder, text)


def _python(program: str, folder: str, command: str) -> Script:
    install = f"{command} install --index-url {URL}/simple --target . greeting >&2"
    return Script(program, folder, f"{install}; python3 -m greeting")


def _conda(program: str) -> Script:
    text = f"""
        export CONDA_PKGS_DIRS=/tmp/packages MAMBA_ROOT_PREFIX=/tmp/mamba
        {program} create -y -p /tmp/env --override-channels -c {URL}/conda greeting >&2
        cat /tmp/env/greeting
    """
    return Script(program, "conda", text)


_BERRY = f"YARN_NPM_REGISTRY_SERVER={URL}/npm YARN_NODE_LINKER=node-modules yarn add"
_PIXI = f"pixi init -c {URL}/conda >&2; pixi add greeting >&2; cat .pixi/envs/default/greeting"
_CARGO = f"""
    # rustc hangs with libfaketime.
    printf '#!/bin/sh\\nLD_PRELOAD= exec rustc "$@"' > /tmp/rustc; chmod +x /tmp/rustc
    export RUSTC=/tmp/rustc CARGO_REGISTRIES_MIRROR_INDEX=sparse+{URL}/cargo/
    cargo init --vcs none --name app; cargo add --registry mirror greeting; cargo fetch
    cat ~/.cargo/registry/src/*/greeting-1.0.0/src/lib.rs
"""
_GO = f"""
    GOPROXY={URL}/go GOSUMDB=off go mod download example.org/greeting@latest
    cat ~/go/pkg/mod/example.org/greeting@v1.0.0/greeting
"""
_MAVEN = f"""
    echo '<project><modelVersion>4.0.0</modelVersion><artifactId>app</artifactId>
        <version>1</version><parent><groupId>org</groupId><artifactId>greeting</artifactId>
        <version>[1,2)</version></parent><repositories><repository><id>central</id>
        <url>{URL}/maven</url></repository></repositories></project>' > pom.xml
    MAVEN_OPTS=-XX:TieredStopAtLevel=1 mvn --batch-mode --strict-checksums validate >&2
    grep -o hello ~/.m2/repository/org/greeting/1/greeting-1.pom
"""
_GRADLE = f"""
    echo 'repositories {{ maven {{ url = "{URL}/maven" }} }}; configurations {{ app }}
        dependencies {{ app "org:greeting:+" }}
        task show {{ doLast {{ print configurations.app.singleFile.text }} }}' > build.gradle
    gradle --quiet show
"""
_GEM = f"gem install -N --clear-sources --source {URL}/ruby/ greeting >&2; ruby -r greeting -e ''"
_BUNDLER = f"""
    echo 'source "https://rubygems.org"; gem "greeting"' > Gemfile
    bundle config set mirror.https://rubygems.org {URL}/ruby/ >&2
    bundle install >&2; ruby -r greeting -e ''
"""

SCRIPTS = {
    "apt": Script("apt-get", "", apt_script(f"http://{HOST}/debian", SIGNED)),
    "apt-https": Script("apt-get", "", apt_script(f"{URL}/debian", SIGNED)),
    "pip": _python("python3", "", "python3 -m pip"),
    "uv": _python("uv", "uv", "uv pip"),
    "conda": _conda("conda"),
    "mamba": _conda("mamba"),
    "micromamba": _conda("micromamba"),
    "pixi": Script("pixi", "conda", _PIXI),
    "npm": _node("npm", "", "npm install"),
    "yarn-1": _node("yarn", "npm", f"yarn add --registry {URL}/npm/"),
    "yarn-4": _node("yarn", "berry", _BERRY),
    "pnpm": _node("pnpm", "npm", "pnpm add"),
    "bun": _node("bun", "npm", "bun add"),
    "cargo": Script("cargo", "rust", _CARGO),
    "go": Script("go", "conda", _GO),
    "maven-of-debian": Script("mvn", "", _MAVEN),
    "maven": Script("mvn", "java", _MAVEN),
    "gradle": Script("gradle", "java", _GRADLE),
    "gem": Script("gem", "", _GEM),
    "bundler": Script("bundle", "", _BUNDLER),
    "git": Script("git", "", f"git clone {URL}/greeting.git . >&2; cat greeting"),
    "curl": Script("curl", "", f"curl -fsS {URL}/greeting.txt"),
    "wget": Script("wget", "", f"wget -O - {URL}/greeting.txt"),
}
