"""Runs the instructions of one stage of a Dockerfile in a sandbox."""

import codecs
import copy
import posixpath
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.building.cache_volumes import CacheVolumes
from prism_client.aio.building.context import Source
from prism_client.aio.building.download import clone, download, is_remote, is_repository
from prism_client.aio.building.files import StageFiles
from prism_client.aio.building.modes import change_mode
from prism_client.aio.building.mounts import add_script, mount_all
from prism_client.aio.building.packing import Owner
from prism_client.aio.building.patterns import Patterns
from prism_client.aio.building.plan import check_step, read_argument
from prism_client.aio.building.tarballs import is_tarball, unpack
from prism_client.aio.cleanup import CleanupStack
from prism_client.aio.results import Result
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.errors import ClientError
from prism_client.spec_texts import misses_network
from prism_contract.errors import PrismError
from prism_contract.threads import run_in_thread
from prism_formats.dockerfile import config as settings
from prism_formats.dockerfile.parser import DockerfileError, Instruction, copy_words, parse_change
from prism_formats.dockerfile.words import WordError, expand, expand_text, split

#: How many of the last chunks of a command's output a `BuildError` keeps.
_OUTPUT_TAIL_CHUNKS: Final = 64
#: Of these chunks, it keeps at most this many characters.
_OUTPUT_TAIL_LENGTH: Final = 4096
_RUN_FLAGS: Final = {"network": ("default", "none"), "security": ("sandbox",)}
_DEFAULT_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#: In Docker, the background processes of a RUN command are killed when the command ends.
_KILL_ALL: Final = ("/bin/sh", "-c", "kill -9 -1")


class BuildError(ClientError):
    """A build failed. The message names the line of the Dockerfile.

    Attributes:
        output: The end of the output of a command that failed.
        command: The arguments of that command; empty if the build has failed for another reason.
        exit_code: Its exit status.
    """

    reason = "BUILD_FAILED"
    output: str = ""
    command: Sequence[str] = ()
    exit_code: int = 0


def to_build_error(step: Instruction, error: PrismError | OSError) -> BuildError:
    """Return the error with the line of its instruction. The origin `cluster` is kept."""
    metadata = {"line": str(step.line)}
    if isinstance(error, PrismError) and error.origin == "cluster":
        metadata["origin"] = error.origin
    return BuildError(f"line {step.line}: {step.name}: {error}", metadata=metadata)


class StageBuilder:
    """Applies the instructions of a stage to a sandbox.

    Args:
        files: The files of the sandbox.
        image: The configuration of its image.
        secrets: The secrets of the build.
        network: The addresses from which ADD may download files.
        timeout_s: Limit for each command.
        on_output: Called with the output of commands.

    Attributes:
        settings: The settings of the new image.
    """

    def __init__(
        self,
        files: StageFiles,
        image: dict[str, Any],
        secrets: Mapping[str, bytes],
        network: pb.Network,
        timeout_s: float,
        on_output: Callable[[str], None],
    ) -> None:
        self.files = files
        self.image = image
        self.settings: dict[str, Any] = copy.deepcopy(image.get("config") or {})
        if "PATH" not in settings.environment(self.settings):
            self.settings["Env"] = [*(self.settings.get("Env") or ()), f"PATH={_DEFAULT_PATH}"]
        self._secrets = secrets
        self._network = network
        self._timeout_s = timeout_s
        self._on_output = on_output
        #: The caches of earlier builds. Set before the first instruction.
        self.caches: CacheVolumes
        #: Whether the sandbox has no network, for RUN --network=none.
        self.is_isolated = False
        #: Whether ADD may download files to this machine.
        self.may_download = True
        #: The proxy variables. RUN commands get them, but the image does not.
        self.proxies: Mapping[str, str] = {}
        #: The ARGs that no later ENV has replaced, also those of the parent stages.
        self.arguments: dict[str, str] = {}
        #: Whether this stage has a CMD instruction. If so, a later ENTRYPOINT does not clear the
        #: command.
        self._has_command = False
        self._budget = settings.Budget()

    @property
    def sandbox(self) -> AsyncSandbox:
        """The sandbox of the stage."""
        return self.files.sandbox

    def take_triggers(self) -> list[Instruction]:
        """Return the ONBUILD instructions of the base image, which apply only once."""
        triggers = [parse_change(text) for text in self.settings.pop("OnBuild", None) or ()]
        for each in triggers:
            check_step(each)
        return triggers

    def begin_stage(self) -> None:
        """Continue as the next stage. It inherits the ARGs that are not variables of the image."""
        for name in settings.environment(self.settings):
            self.arguments.pop(name, None)
        self._has_command = False
        self._budget = settings.Budget()

    def copy(self) -> "StageBuilder":
        """Return a builder with the same sandbox and a copy of the settings, for a dry run."""
        copied = copy.copy(self)
        copied.settings = copy.deepcopy(self.settings)
        copied.arguments = dict(self.arguments)
        copied._budget = copy.copy(self._budget)
        return copied

    def skip(self, step: Instruction, known: Mapping[str, str], given: Mapping[str, str]) -> None:
        """Apply a cached step: change only the settings, since the sandbox has its files."""
        if step.name not in ("RUN", "COPY", "ADD"):
            self._change_settings(step, known, given)

    async def perform(
        self, step: Instruction, known: Mapping[str, str], given: Mapping[str, str]
    ) -> None:
        """Perform an instruction.

        Args:
            step: The instruction.
            known: The ARGs before the first FROM, and the predefined platform ARGs.
            given: Values for ARGs that the user has given.

        Raises:
            BuildError: It failed.
            DockerfileError: It is invalid.
        """
        try:
            await self._perform(step, known, given)
        except WordError as error:
            raise step.error(error.message) from None
        except (BuildError, DockerfileError):
            raise
        # An option has an invalid number or text.
        except ValueError as error:
            raise step.error(str(error)) from None
        except (PrismError, OSError) as error:
            raise to_build_error(step, error) from error

    async def _perform(
        self, step: Instruction, known: Mapping[str, str], given: Mapping[str, str]
    ) -> None:
        if step.name == "RUN":
            await self._run(step)
        elif step.name in ("COPY", "ADD"):
            await self._copy(step)
        else:
            self._change_settings(step, known, given)
            if step.name == "WORKDIR":
                owner = await self._find_owner(self.settings.get("User") or "")
                await self.files.make_directories(self.settings["WorkingDir"], owner)

    async def _find_owner(self, text: str) -> Owner:
        return await self.files.find_owner(text, self._on_output) if text else Owner()

    def _change_settings(
        self, step: Instruction, known: Mapping[str, str], given: Mapping[str, str]
    ) -> None:
        if step.name == "ARG":
            names = split(step.text, step.escape)
            self.arguments |= {name: value for name, value in known.items() if name in names}
            self.arguments |= read_argument(step, self.variables(), given)
        else:
            command = self.settings.get("Cmd")
            settings.apply(self.settings, [step], self.arguments, self._budget)
            if step.name == "ENTRYPOINT" and self._has_command:
                self.settings["Cmd"] = command
            self._has_command |= step.name == "CMD"

    def variables(self) -> dict[str, str]:
        """Return the variables that instructions can use now."""
        return {**settings.environment(self.settings), **self.arguments}

    # ── RUN ──────────────────────────────────────────────────────────────────────────────────────

    async def _run(self, step: Instruction) -> None:
        for name, value in step.flags:
            if value not in _RUN_FLAGS.get(name, (value,)):
                raise step.error(f"--{name}={value} is not supported")
        environment = {**self.proxies, **self.variables()}
        async with CleanupStack() as mounts:
            await mount_all(
                step,
                files=self.files,
                config=self.settings,
                environment=environment,
                secrets=self._secrets,
                caches=self.caches,
                stack=mounts,
            )
            command = await self._command(step, mounts)
            await self.files.make_directories(self.settings.get("WorkingDir") or "/", Owner())
            result, output = await self._execute(command, environment)
            await self.sandbox.exec(_KILL_ALL, cwd="/", user="0", timeout=self._timeout_s)
        if result.exit_code or result.reason == "TIMEOUT":
            why = f"the command ended with status {result.exit_code}"
            if result.reason == "TIMEOUT":
                why = f"the command took longer than {self._timeout_s:g} s"
            has_network = self._network.allow or self._network.allow_dns
            may_use_network = step.flag("network") != "none"
            metadata = {"line": str(step.line)}
            if not has_network and may_use_network and misses_network(_script(step), output):
                why += "; this build has no network"
                metadata["missing"] = "network"
            error = BuildError(f"line {step.line}: RUN: {why}", metadata=metadata)
            error.output = output
            error.command = command
            error.exit_code = result.exit_code
            raise error

    async def _command(self, step: Instruction, stack: AsyncExitStack) -> list[str]:
        if (listed := step.list_or_none) is not None:
            if not listed:
                raise step.error("it needs a command")
            return listed
        script = _script(step)
        if step.heredocs and script.startswith("#!"):
            script = await add_script(self.files, script, stack)
        return [*settings.shell(self.settings), script]

    async def _execute(
        self, command: Sequence[str], environment: Mapping[str, str]
    ) -> tuple[Result, str]:
        """Run a command; return its result, and the end of its output."""
        tail: deque[str] = deque(maxlen=_OUTPUT_TAIL_CHUNKS)
        decoders = {
            name: codecs.getincrementaldecoder("utf-8")("replace") for name in ("stdout", "stderr")
        }
        async with self.sandbox.start_exec(
            command,
            cwd=self.settings.get("WorkingDir") or "/",
            env=environment,
            user=self.settings.get("User") or "0",
            on_disconnect="kill",
            timeout=self._timeout_s,
        ) as process:
            text = "\n"
            async for output in process:
                decoded = decoders[output.stream].decode(output.data)
                text = decoded or text
                tail.append(decoded)
                self._on_output(decoded)
            if not text.endswith("\n"):
                self._on_output("\n")
            return await process.wait(), "".join(tail)[-_OUTPUT_TAIL_LENGTH:]

    # ── COPY and ADD ─────────────────────────────────────────────────────────────────────────────

    async def _copy(self, step: Instruction) -> None:
        variables = self.variables()
        *words, last = copy_words(step)
        chmod = expand(step.flag("chmod"), variables, step.escape)
        if chmod:
            # Validate the mode even if no file is copied.
            change_mode(chmod, 0)
        chown = expand(step.flag("chown"), variables, step.escape)
        owner = (await self._find_owner(chown))._replace(mode=chmod)
        destination = expand(str(last), variables, step.escape)
        target = settings.resolve(self.settings, destination)
        if destination.endswith(("/", "/.")) or destination in ("", "."):
            target += "/"
        excluded = [
            expand(text, variables, step.escape) for name, text in step.flags if name == "exclude"
        ]
        exclude = Patterns(excluded)
        source_paths = [
            expand(word, variables, step.escape) for word in words if isinstance(word, str)
        ]
        if source_paths and step.name == "ADD":
            await self._add(step, source_paths, target, owner, exclude)
        elif source_paths:
            other = step.flag("from")
            parents = step.has_flag("parents")
            if other and parents and any("**" in word for word in source_paths):
                raise step.error("--parents cannot find ** in another stage: name the directories")
            await self.files.copy_to(
                step,
                source_paths,
                target,
                owner,
                other,
                is_owned=bool(chown),
                exclude=exclude,
                parents=parents,
            )
        for each in words:
            if not isinstance(each, str):
                text = each.content if each.is_literal else expand_text(each.content, variables)
                await self.files.send_source(Source(each.name, text.encode()), target, owner)

    async def _add(
        self, step: Instruction, sources: list[str], target: str, owner: Owner, exclude: Patterns
    ) -> None:
        """Copy files, and unpack archives among them."""
        for source in sources:
            if is_remote(source):
                if not self.may_download:
                    raise step.error(f"{source} is not downloaded here: use RUN with curl or git")
                await self._download(step, source, target, owner, exclude)
                continue
            if step.flag("checksum"):
                raise step.error("--checksum is only for downloads")
            for found in self.files.context.find(source):
                await self._add_file(step, found, target, owner, exclude, unpacks=True)

    async def _add_file(
        self,
        step: Instruction,
        found: Source,
        target: str,
        owner: Owner,
        exclude: Patterns | None = None,
        *,
        unpacks: bool,
    ) -> None:
        """Copy a file, or unpack it if it is an archive. `--unpack` overrides `unpacks`."""
        if "unpack" in dict(step.flags):
            unpacks = step.has_flag("unpack")
        if exclude and exclude.match(found.name):
            unpacks = False
        path = found.content
        if unpacks and isinstance(path, Path) and await run_in_thread(is_tarball, path):
            directory = await self.files.make_directories(target, Owner(*owner[:2]))
            await self.files.upload(directory, partial(unpack, path))
        else:
            await self.files.send_source(found, target, owner, exclude)

    async def _download(
        self, step: Instruction, url: str, target: str, owner: Owner, exclude: Patterns
    ) -> None:
        """Copy a file or a Git repository from the internet."""
        checksum = expand(step.flag("checksum"), self.variables(), step.escape)
        with tempfile.TemporaryDirectory(prefix="prism-build-") as directory:
            path = Path(directory, "download")
            stop = threading.Event()
            if is_repository(url):
                keep_git = step.has_flag("keep-git-dir")
                fetch = partial(clone, keep_git=keep_git, stop=stop)
                found = await run_in_thread(
                    fetch, url, path, self._network, checksum, stop=stop.set
                )
                await self.files.send_source(Source("", found), target, owner, exclude)
                return
            name = posixpath.basename(unquote(urlsplit(url).path))
            if not name and not (await self.files.place(target, owner))[1]:
                raise step.error(f"{url} has no file name: add one to the destination")
            await run_in_thread(download, url, path, self._network, checksum, stop, stop=stop.set)
            await self._add_file(step, Source(name, path), target, owner, unpacks=False)


def _script(step: Instruction) -> str:
    """Return the text for the shell."""
    if len(step.heredocs) == 1 and step.text.replace(" ", "") == step.heredocs[0].word.replace(
        " ", ""
    ):
        return step.heredocs[0].content
    bodies = (f"\n{each.content}{each.name}" for each in step.heredocs)
    return step.text + "".join(bodies)
