"""Builds images with Prism's builder. The responses imitate Docker's legacy builder."""

import json
import tempfile
from pathlib import Path
from typing import IO, Any, Final

from prism_cli.docker.engine import Engine, route
from prism_cli.docker.http import Call, DockerError, refuse
from prism_cli.docker.routes.images import add_tag, emit_image_event, new_reference, with_progress
from prism_cli.docker.settings import read_limits
from prism_cli.docker.tar import read_tar, spooled
from prism_cli.docker.values import Fields, is_set
from prism_client.aio.building.build import BuildOptions, build_image, read_dockerfile
from prism_client.aio.building.stage import BuildError
from prism_contract.image_names import short_name
from prism_contract.threads import run_in_thread
from prism_formats.archive import local

#: Parameters that would change the result, with the reason why they are refused.
_REFUSED: Final = {
    "remote": "download the context, and build it from this machine",
    "extrahosts": "builds reach the names of `prismctl docker --allow-dns`",
    "outputs": "the result is an image of the cluster",
    "session": "it is a part of BuildKit; set DOCKER_BUILDKIT=0",
    "pull": "pull the base image before the build",
    "squash": "leave files out with a multi-stage build",
    **dict.fromkeys(("cpusetcpus", "cpusetmems"), "the node chooses the cores; use --cpu-quota"),
    **dict.fromkeys(("cgroupparent", "shmsize", "ulimits"), "builds have no such setting"),
}
#: Parameters that change only how long a build takes.
_HINTS: Final = "cachefrom cpushares memswap"


@route("POST", "/build/prune")
async def prune(_: Engine, __: Call) -> Any:
    """Remove nothing: the cache belongs to the whole project."""
    return {"CachesDeleted": [], "SpaceReclaimed": 0}


@route("POST", "/build")
async def build(engine: Engine, call: Call) -> None:
    """Build an image from an archive with a Dockerfile."""
    if call.text("version") == "2":
        raise refuse("BuildKit", "set DOCKER_BUILDKIT=0")
    for name, why in _REFUSED.items():
        if is_set(call, name):
            raise refuse(f"the parameter {name} of a build", why)
    if (network := call.text("networkmode")) not in ("", "default", "bridge", "none"):
        why = "it reaches what --allow and --allow-dns of `prismctl docker` say"
        raise refuse(f"the network {network} for a build", why)
    engine.warn_ignored_parameters(call, "a build", _HINTS)
    await engine.check_platform(call)
    references = [new_reference(engine, name) for name in call.texts("t") or [""]]
    with tempfile.TemporaryDirectory(prefix="prism-build-") as directory:
        root = Path(directory, "context")
        async with spooled(call.body()) as file:
            dockerfile = await run_in_thread(_unpack, file, root, call)
        await with_progress(engine, call, _build(engine, call, root, dockerfile, references))


def _unpack(file: IO[bytes], root: Path, call: Call) -> Path:
    """Write the context into a new directory, and return the path of the Dockerfile to use."""
    root.mkdir()
    with local.open_unpacker(str(root), b"", lambda _: None) as unpacker:
        for part in read_tar(file):
            unpacker.feed(part.data)
    if unpacker.failures:
        raise DockerError(400, f"the context cannot be written: {unpacker.problems[0].message}")
    if not unpacker.is_complete:
        raise DockerError(400, "the archive of the context is incomplete")
    name = call.text("dockerfile") or "Dockerfile"
    if name == "Dockerfile" and not (root / name).exists() and (root / name.lower()).exists():
        name = name.lower()
    given = (root / name.lstrip("/")).resolve()
    if not given.is_relative_to(root.resolve()) or not given.is_file():
        raise DockerError(500, f"Cannot locate specified Dockerfile: {name}")
    # `$` and `\` have a meaning in a Dockerfile, except in single quotes.
    labels = "".join(
        f"\nLABEL {_quote(key)}={_quote(str(value))}"
        for key, value in call.mapping("labels").items()
    )
    if not labels:
        return given
    if target := call.text("target"):
        instructions = read_dockerfile(given)
        stages = [each.text.lower().split()[-2:] for each in instructions if each.name == "FROM"]
        if ["as", target.lower()] not in stages:  # FROM would pull an image with this name
            raise DockerError(400, f'target stage "{target}" could not be found')
        labels = f"\nFROM {target}{labels}"
    changed = root.with_name("Dockerfile")
    changed.write_bytes(given.read_bytes() + f"\n{labels}\n".encode())
    return changed


def _quote(text: str) -> str:
    if "\n" in text:
        raise refuse("a label with several lines", "put it into the Dockerfile")
    return "'" + text.replace("'", "'\"'\"'") + "'"


def _sandbox_options(engine: Engine, call: Call) -> Any:
    """Return the options of the build's sandboxes: the defaults of the engine."""
    options = dict(engine.build_options)
    options["labels"] = dict(engine.template.spec.labels)
    if memory := call.number("memory", 0):
        options["memory"] = memory
    quota = {"CpuQuota": call.number("cpuquota", 0), "CpuPeriod": call.number("cpuperiod", 0)}
    if millicores := read_limits(Fields(quota)).cpu_millicores:
        options["cpu"] = millicores / 1000
    if call.text("networkmode") == "none":
        for name in ("allow", "allow_dns", "downloads"):
            options.pop(name, None)
    return options


async def _build(
    engine: Engine, call: Call, root: Path, dockerfile: Path, references: list[str]
) -> None:
    def write_output(text: str) -> None:
        if not call.has_begun:
            call.begin()
        if not call.flag("q"):
            call.write_now(json.dumps({"stream": text}).encode() + b"\r\n")

    arguments = call.mapping("buildargs")
    options: BuildOptions = {
        "dockerfile": dockerfile,
        "target": "" if call.mapping("labels") else call.text("target"),
        "args": {name: str(value) for name, value in arguments.items() if value is not None},
        "cache": not call.flag("nocache"),
        "on_output": write_output,
    }
    first = references[0]
    try:
        image = await build_image(
            engine.connection, root, first, options, _sandbox_options(engine, call)
        )
    except BuildError as error:
        if not error.exit_code:
            raise
        # Programs match Docker's exact message, and Docker's CLI exits with the code.
        text = (
            f"The command '{' '.join(error.command)}' returned a non-zero code: {error.exit_code}\n"
            f"{error.message}"
        )
        write_output("")
        await call.write_json(
            {"errorDetail": {"code": error.exit_code, "message": text}, "error": text}
        )
        return
    emit_image_event(engine, "tag", image.digest, first)
    for reference in references[1:]:
        await add_tag(engine, image, first, reference)
    if call.flag("q"):
        await call.write_json({"stream": f"{image.digest}\n"})
    else:
        await call.write_json({"aux": {"ID": image.digest}})
    write_output(f"Successfully built {image.digest.removeprefix('sha256:')[:12]}\n")
    for reference in references if call.text("t") else ():
        write_output(f"Successfully tagged {short_name(reference)}\n")
