"""Small packages for each ecosystem, as files of a mirror. Each says "hello"."""

import base64
import bz2
import gzip
import hashlib
import io
import json
import os
import shutil
import tarfile
import zipfile
from collections.abc import Mapping
from pathlib import Path

from tests.rigs.apt import write_repository
from tests.rigs.downloads import URL
from tests.rigs.programs import run_program

_Files = Mapping[str, str | bytes]


def write_packages(directory: Path) -> None:
    """Write the packages into the directory of a mirror."""
    files = directory / "files"
    (files / "greeting.txt").write_text("hello\n")
    write_repository(files / "debian", valid_days=7)
    _sign(files / "debian")
    write_wheel(files / "simple", "greeting")
    for ecosystem in (_npm, _conda, _cargo, _go, _maven):
        for name, data in ecosystem().items():
            (files / name).parent.mkdir(parents=True, exist_ok=True)
            (files / name).write_bytes(data.encode() if isinstance(data, str) else data)
    if shutil.which("gem"):
        _write_gem(files / "ruby")
    _run(
        directory / "git/greeting.git",
        "echo hello > greeting; git init -q; git add .; "
        "git -c user.name=a -c user.email=a@b commit -qm first",
    )
    for path in files.rglob("*"):  # as old as the files of a real mirror
        os.utime(path, (1e9, 1e9))


def _run(directory: Path, script: str) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    run_program("sh", "-ec", script, cwd=directory)


def _sign(repository: Path) -> None:
    """Sign with a key that expires in a month. The copy `forged` is changed afterwards."""
    script = """
        export GNUPGHOME=$(mktemp -d); trap 'gpgconf --kill all; rm -rf $GNUPGHOME' EXIT
        gpg -q --batch --passphrase '' --quick-generate-key mirror ed25519 sign 30d
        gpg --export > key.gpg; gpg -q --clearsign < Release > InRelease
        cp -r . ../forged; sed -i 's/^Date:/Label: forged\\n&/' ../forged/InRelease
    """
    _run(repository, script)


def write_wheel(index: Path, package: str, size: int = 0) -> None:
    """Add a package with some random data to an index."""
    (target := index / package).mkdir(parents=True)
    name = f"{package}-1-py3-none-any.whl"
    info = f"{package}-1.dist-info"
    with zipfile.ZipFile(target / name, "w") as wheel:
        wheel.writestr(f"{package}.py", "print('hello')\n")
        wheel.writestr(f"{info}/data", os.urandom(size))
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {package}\nVersion: 1\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{info}/RECORD", f"{package}.py,,\n{info}/data,,\n")
    (target / "index.html").write_text(f'<!DOCTYPE html><a href="{name}">{name}</a>')


def _tar(contents: dict[str, str]) -> bytes:
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as archive:
        for name, text in contents.items():
            info = tarfile.TarInfo(name)
            info.size = len(text)
            archive.addfile(info, io.BytesIO(text.encode()))
    return data.getvalue()


def _npm() -> _Files:
    package = {"name": "greeting", "version": "1.0.0"}
    path = "npm/a.tgz"
    files = {
        "package/package.json": json.dumps(package),
        "package/index.js": "console.log('hello')",
    }
    data = gzip.compress(_tar(files))
    digest = base64.b64encode(hashlib.sha512(data).digest()).decode()
    version = package | {"dist": {"tarball": f"{URL}/{path}", "integrity": f"sha512-{digest}"}}
    index = {"name": "greeting", "dist-tags": {"latest": "1.0.0"}, "versions": {"1.0.0": version}}
    return {
        path: data,
        "npm/greeting": json.dumps(index | {"time": {"1.0.0": "2020-01-01T00:00:00Z"}}),
    }


def _conda() -> _Files:
    package = {
        "name": "greeting",
        "version": "1",
        "build": "0",
        "build_number": 0,
        "depends": [],
        "noarch": "generic",
        "subdir": "noarch",
    }
    paths = {
        "paths_version": 1,
        "paths": [
            {
                "_path": "greeting",
                "path_type": "hardlink",
                "size_in_bytes": 6,
                "sha256": hashlib.sha256(b"hello\n").hexdigest(),
            }
        ],
    }
    files = {"info/index.json": json.dumps(package), "info/paths.json": json.dumps(paths)}
    data = bz2.compress(_tar(files | {"info/files": "greeting\n", "greeting": "hello\n"}))
    package |= {"sha256": hashlib.sha256(data).hexdigest(), "size": len(data)}
    name = "greeting-1-0.tar.bz2"
    index = {"info": {"subdir": "noarch"}, "packages": {name: package}}
    return {f"conda/noarch/{name}": data, "conda/noarch/repodata.json": json.dumps(index)}


def _cargo() -> _Files:
    manifest = '[package]\nname = "greeting"\nversion = "1.0.0"\n'
    files = {"greeting-1.0.0/Cargo.toml": manifest, "greeting-1.0.0/src/lib.rs": "hello\n"}
    data = gzip.compress(_tar(files))
    entry = {"name": "greeting", "vers": "1.0.0", "deps": [], "features": {}}
    return {
        "cargo/config.json": json.dumps({"dl": f"{URL}/crates"}),
        "cargo/gr/ee/greeting": json.dumps(entry | {"cksum": hashlib.sha256(data).hexdigest()}),
        "crates/greeting/1.0.0/download": data,
    }


def _go() -> _Files:
    with zipfile.ZipFile(data := io.BytesIO(), "w") as archive:
        archive.writestr("example.org/greeting@v1.0.0/greeting", "hello\n")
    folder = "go/example.org/greeting/@v"
    return {
        f"{folder}/list": "v1.0.0\n",
        f"{folder}/v1.0.0.info": '{"Version": "v1.0.0"}',
        f"{folder}/v1.0.0.mod": "module example.org/greeting\n",
        f"{folder}/v1.0.0.zip": data.getvalue(),
    }


def _maven() -> _Files:
    name = "<groupId>org</groupId><artifactId>greeting</artifactId>"
    files = {
        "maven/org/greeting/maven-metadata.xml": f"<metadata>{name}<versioning><versions>"
        "<version>1</version></versions></versioning></metadata>",
        "maven/org/greeting/1/greeting-1.pom": f"<project><modelVersion>4.0.0</modelVersion>{name}"
        "<version>1</version><packaging>pom</packaging><name>hello</name></project>",
        "maven/org/greeting/1/greeting-1.jar": "hello\n",
    }
    return files | {f"{it}.sha1": hashlib.sha1(files[it].encode()).hexdigest() for it in files}


def _write_gem(target: Path) -> None:
    script = r"""
        mkdir -p lib gems info quick/Marshal.4.8; echo 'puts "hello"' > lib/greeting.rb
        ruby -r rubygems/package -r digest -e '
            spec = Gem::Specification.new("greeting", "1") { |it| it.files = ["lib/greeting.rb"] }
            gem = Gem::Package.build(spec, true, false, "gems/greeting-1.gem")
            File.write("quick/Marshal.4.8/greeting-1.gemspec.rz", Gem.deflate(Marshal.dump(spec)))
            File.write("specs.4.8.gz", Zlib.gzip(Marshal.dump([[spec.name, spec.version, "ruby"]])))
            File.write("prerelease_specs.4.8.gz", Zlib.gzip(Marshal.dump([])))
            File.write("info/greeting", "---\n1 |checksum:#{Digest::SHA256.file(gem)}\n")
            File.write("versions", "---\ngreeting 1 #{Digest::MD5.file("info/greeting")}\n")'
    """
    _run(target, script)
