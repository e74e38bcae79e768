"""The command `prism-agent`: its flags, and how they become `Settings`."""

import asyncio
import os
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from prism_agent import limits
from prism_agent.data.images.credentials import check_credentials
from prism_agent.data.images.registries import Registries, read_registries
from prism_agent.data.images.settings import ImageSettings
from prism_agent.data.object_store.bucket import parse_location
from prism_agent.guest.supervisor.processes import find_supervisors
from prism_agent.linux import systemd_scope, user_namespace
from prism_agent.linux.capacity import CapacityFlags
from prism_agent.linux.missing_calls import add_missing_calls
from prism_agent.linux.remedies import with_remedies
from prism_agent.node.agent import Agent
from prism_agent.node.event_loop import AgentLoop
from prism_agent.node.machine import selftest
from prism_agent.node.purge import purge
from prism_agent.node.settings import (
    PORT,
    Settings,
    check_range,
    parse_cpu,
    parse_dns_servers,
    parse_labels,
    parse_size,
    split_list,
)
from prism_agent.paths import SUPERVISOR
from prism_agent.runtime.registry import ACCELERATORS, AUTO, RUNTIMES, runs_programs, vm_settings
from prism_agent.storage.directory import DataDirectory
from prism_contract import limits as common_limits
from prism_contract.addresses import parse_address
from prism_contract.egress import parse_cidr
from prism_contract.errors import InvalidArgumentError, StartupError
from prism_contract.names import (
    MACHINE_LABEL,
    ZONE_LABEL,
    generate_id,
    validate_labels,
    validate_name,
)
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base import listening, log, memory, process, settings, tracing

_HELP: Final = """Run sandboxes on this machine for a Prism control plane.

SIGTERM and SIGINT end prism-agent, but its sandboxes keep running. The next prism-agent with the
same --data-dir takes over the sandboxes and their execs. To remove them instead, use
--on-exit=delete.

To add this machine to a cluster, run the command that `prismctl invite agent` prints.
"""
#: The agent does not start with a larger --slots.
_SLOTS_MAX: Final = 100_000
#: The agent does not start with a larger --max-starts.
_STARTS_MAX: Final = 256
#: The defaults of Podman and Docker. Files in the second directory take precedence.
_CDI_SPEC_DIRS: Final = ("/etc/cdi", "/var/run/cdi")
#: Each sandbox has some objects that live as long as it does. With Python's default first threshold
#: of 700 the garbage collector would check them very often without freeing anything.
_GC_THRESHOLDS: Final = (50_000, 20, 50)


def _to_settings(flags: dict[str, Any]) -> Settings:
    """Check the values of the flags, and return them as settings.

    Raises:
        InvalidArgumentError: A value is invalid; the message names the flag.
    """
    control = [str(parse_address(each, "--control", 8008)) for each in split_list(flags["control"])]
    advertise = flags["advertise"]
    listen = parse_address(flags["listen"], "--listen", PORT) if flags["listen"] else None
    if advertise:
        advertise = str(parse_address(advertise, "--advertise", listen.port if listen else PORT))
    if flags["join_token"] and not control:
        raise InvalidArgumentError("--join-token: needs --control", field="--control")
    if flags["join_token"] and flags["insecure"]:
        raise InvalidArgumentError("--insecure: cannot be used with --join-token")
    token_file = flags["join_token_file"]
    store = flags["object_store"]
    return Settings(
        name=validate_name(flags["name"], "--name") if flags["name"] else "",
        data_dir=Path(flags["data_dir"]).absolute(),
        listen=listen,
        metrics=parse_address(flags["metrics"], "--metrics", 9421),
        advertise=advertise,
        direct_port=flags["direct_port"],
        control=control,
        started_by=flags["started_by"],
        runtime=flags["runtime"],
        labels=_to_labels(flags),
        insecure=flags["insecure"],
        join_token=settings.check_join_token(flags["join_token"]),
        join_token_file=Path(token_file).absolute() if token_file else None,
        starts_max=check_range(flags["max_starts"], "--max-starts", 1, _STARTS_MAX),
        store_disk_bytes=_to_store_disk(flags["store_disk"]),
        images=_to_image_settings(flags),
        vm=vm_settings(flags["runtime"], flags["vm_kernel"], flags["vm_accelerator"]),
        network_volumes=Path(flags["network_volumes"]).absolute()
        if flags["network_volumes"]
        else None,
        cdi_spec_dirs=tuple(
            Path(each).absolute() for each in split_list(flags["cdi_spec_dir"]) or _CDI_SPEC_DIRS
        ),
        object_store=parse_location(store, "--object-store") if store else None,
        on_exit=flags["on_exit"],
        egress=flags["egress"],
        private_models=tuple(
            parse_cidr(it, "--private-models") for it in flags["private_models"].split(",") if it
        ),
        zram=flags["zram"],
        dns_servers=parse_dns_servers(flags["dns_servers"], "--dns-servers"),
        capacity=_to_capacity(flags),
    )


def _to_labels(flags: dict[str, Any]) -> dict[str, str]:
    labels = {MACHINE_LABEL: settings.machine_id()} | parse_labels(flags["label"], "--label")
    if zone := settings.check_zone(flags["zone"]):
        labels[ZONE_LABEL] = zone
    return validate_labels(labels, "--label")


def _to_store_disk(text: str) -> int | None:
    return parse_size(text, "--store-disk", common_limits.GIB) if text else None


def _to_image_settings(flags: dict[str, Any]) -> ImageSettings:
    registries = flags["registries"]
    credentials = flags["registry_auth"]
    return ImageSettings(
        read_registries(Path(registries)) if registries else Registries(),
        check_credentials(Path(credentials).absolute()) if credentials else None,
    )


def _to_capacity(flags: dict[str, Any]) -> CapacityFlags:
    cpu = flags["cpu"]
    memory = flags["memory"]
    disk = flags["disk"]
    slots = flags["slots"]
    if slots is not None:
        check_range(slots, "--slots", 1, _SLOTS_MAX)
    return CapacityFlags(
        cpu_millicores=parse_cpu(cpu, "--cpu") if cpu else None,
        memory_bytes=parse_size(
            memory, "--memory", common_limits.MEMORY_BYTES_MIN, common_limits.MEMORY_BYTES_MAX
        )
        if memory
        else None,
        disk_bytes=parse_size(disk, "--disk", common_limits.DISK_BYTES_MIN) if disk else None,
        slots=slots,
    )


def _become_root_of_namespace(data_dir: Path | None, *, is_purge: bool = False) -> None:
    """Enter a user namespace in which this process is root, unless it has all privileges.

    In that namespace the agent works almost as if it were root on the node, and its sandboxes have
    a root user. The process must have only one thread, and no event loop.

    Args:
        data_dir: The agent's data directory; None means that it has none, because it only tests
            runtimes.
        is_purge: The process only stops or removes sandboxes.

    Raises:
        StartupError: The data directory cannot be used, or the user may not have such a namespace.
    """
    if os.geteuid() == 0 and user_namespace.can_mount():
        return
    node_id = generate_id("probe") if data_dir is None else _read_node_id(data_dir)
    systemd_scope.enter(node_id)
    try:
        # The agent can manage running sandboxes only in their namespace.
        namespace = user_namespace.find(pid for pid, _ in find_supervisors(f"{node_id}/"))
        user_namespace.enter(user_namespace.create() if namespace is None else namespace)
    except OSError as error:
        if not is_purge:  # a user without such a namespace has no sandboxes
            lacking = "CAP_SYS_ADMIN" if os.geteuid() == 0 else "root"
            reason = error.strerror or error
            failure = f"without {lacking}, prism-agent cannot isolate sandboxes: {reason}"
            raise StartupError(with_remedies(failure, data_dir)) from None
    for path in () if is_purge else (SUPERVISOR.parent, data_dir):
        if path is not None and not os.access(path, os.X_OK):
            raise StartupError(
                f"without CAP_SYS_ADMIN, root cannot use {path} in another user's private "
                "directory: run prism-agent as that user, or use another directory"
            )


def _take_over(data_dir: Path) -> None:
    if not (data_dir / "node").exists():
        raise StartupError(f"--data-dir: {data_dir} is not the data directory of a node")
    with closing(DataDirectory(data_dir)) as data:
        data.take_over()
    click.echo(f"node {data.state.name} runs from {data_dir} now: start prism-agent as usual")


def _read_node_id(data_dir: Path) -> str:
    data = DataDirectory(data_dir)
    data.close()
    return data.state.node_id


@click.command(name="prism-agent", help=_HELP)
@click.option(
    "--name",
    default="",
    help="Name of this node.  [default: the one in --data-dir, or a generated one]",
)
@click.option(
    "--data-dir",
    default="./prism-agent-data",
    show_default=True,
    help="Directory for the node's identity, the journal, sandbox files and exec output.",
)
@click.option(
    "--listen",
    default="",
    metavar="HOST:PORT",
    help="Address of the node's API.  [default: [::]:7117; without TLS, 127.0.0.1:7117]",
)
@click.option(
    "--metrics",
    default="127.0.0.1:9421",
    show_default=True,
    help="Address of the HTTP server for metrics and health probes.",
)
@click.option(
    "--advertise",
    default="",
    metavar="HOST:PORT",
    help="Address at which control nodes reach this node.  "
    "[default: that of --listen, or the IP address of this machine]",
)
@click.option(
    "--direct-port",
    type=settings.IntegerRange(0, 65535),
    default=0,
    help="Port at which gateways connect to servers in sandboxes. If a firewall blocks it, the "
    "connections pass a control node, which is slower.  "
    "[default: any free port]",
)
@click.option(
    "--control",
    multiple=True,
    metavar="A,B,C",
    help="API addresses of control nodes; the default port is 8008.  "
    "[default: those that the node remembers]",
)
@click.option(
    "--started-by",
    default="",
    metavar="HOST:PORT",
    help="prismd sets this to its API address for its own agent, so that `prismctl control-node "
    "rm` removes this node too.",
)
@click.option(
    "--join-token",
    default="",
    metavar="TOKEN",
    help="Token with which the node gets its first certificate. `prismctl invite agent` "
    "prints it. Prefer the variable PRISM_JOIN_TOKEN: other users can see flags.",
)
@click.option(
    "--join-token-file",
    default="",
    metavar="FILE",
    help="File with such a token, such as agent.token in the data directory of a control node. The "
    "node waits until the file exists.",
)
@click.option(
    "--runtime",
    type=click.Choice([AUTO, *(each.name for each in RUNTIMES)]),
    default=AUTO,
    show_default=True,
    help="How to isolate sandboxes. auto offers all runtimes that isolate programs and work on "
    "this machine; sandboxes get the first one unless they ask for another.",
)
@click.option(
    "--vm-kernel",
    default="",
    metavar="FILE",
    help="Kernel of virtual machines, such as /boot/vmlinuz-VERSION. Its modules must be in "
    "../lib/modules/VERSION. With this flag, --runtime=auto also offers the runtime vm.  "
    "[default: the newest one of `make vm-kernel`, or else in /boot]",
)
@click.option(
    "--vm-accelerator",
    type=click.Choice(ACCELERATORS),
    default=AUTO,
    show_default=True,
    help="Experimental. What runs virtual machines. "
    "auto is KVM if a test machine boots with it. Otherwise it is "
    "emulation, which is many times slower, but only with --runtime=vm. With kvm or emulation, "
    "--runtime=auto also offers the runtime vm.",
)
@click.option("--label", multiple=True, metavar="K=V", help="Label of this node; repeatable.")
@settings.zone_option
@click.option(
    "--slots",
    type=settings.Integer(),
    default=None,
    help="Maximum number of sandboxes.  [default: one for each 16 MiB of memory, up to 4,096]",
)
@click.option(
    "--cpu",
    default="",
    metavar="N",
    help="CPU cores to offer to sandboxes, such as 4 or 500m.  [default: all cores]",
)
@click.option(
    "--memory",
    default="",
    metavar="SIZE",
    help="Memory to offer to sandboxes, such as 8Gi.  "
    "[default: 90 % of the usable memory; 75 to 90 % below 5 GiB]",
)
@click.option(
    "--disk",
    default="",
    metavar="SIZE",
    help="Disk space to offer to sandboxes, such as 50Gi.  [default: 32 times the free space]",
)
@settings.boolean_option(
    "--zram",
    True,
    "Compress the memory of idle sandboxes while the node has little: as root, use a free zram "
    "device as swap space, if the machine has none.",
)
@settings.boolean_option(
    "--egress",
    False,
    "Let sandboxes connect to other machines, as far as the rules of each one allow.",
)
@click.option(
    "--private-models",
    default="",
    metavar="NETWORK,...",
    help="Private networks or addresses that the option `model` of a sandbox may lead to, such as "
    "10.0.0.0/24.  [default: only public addresses]",
)
@click.option(
    "--dns-servers",
    multiple=True,
    metavar="A,B",
    help="IP addresses of the DNS servers that resolve names for sandboxes.  "
    "[default: those in /etc/resolv.conf]",
)
@click.option(
    "--registries",
    default="",
    metavar="FILE",
    help="TOML file with the image registries to allow, also on private addresses, and their "
    "mirrors and certificates.",
)
@click.option(
    "--registry-auth",
    default="",
    metavar="FILE",
    help="Credentials for image registries: a config.json as docker login writes it.",
)
@click.option(
    "--object-store",
    default="",
    metavar="URL",
    help="S3-compatible store that gets a copy of each snapshot and saved image, as "
    "s3://BUCKET[/PREFIX] or https://HOST/BUCKET[/PREFIX]. Use the same one for all nodes. The "
    "credentials are those of AWS's tools, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.",
)
@click.option(
    "--network-volumes",
    default="",
    metavar="DIRECTORY",
    help="Directory for network volumes, such as one of an NFS server. Mount the same one on all "
    "nodes.",
)
@click.option(
    "--cdi-spec-dir",
    multiple=True,
    metavar="DIRECTORY",
    help="Experimental. Directory with CDI files, which describe devices for sandboxes, such as "
    "GPUs; repeatable.  [default: /etc/cdi and /var/run/cdi]",
)
@click.option(
    "--store-disk",
    default="",
    metavar="SIZE",
    help="Disk space for images, data sets, snapshots and downloads, such as 50Gi. Unused caches "
    "are removed when it is full.  [default: two thirds of the disk]",
)
@click.option(
    "--max-starts",
    type=settings.Integer(),
    default=limits.STARTS_MAX_DEFAULT,
    show_default=True,
    help="Maximum number of sandboxes that start at the same time.",
)
@click.option(
    "--on-exit",
    type=click.Choice(["keep", "delete"]),
    default="keep",
    show_default=True,
    help="When prism-agent ends: keep leaves the sandboxes running, delete removes them.",
)
@click.option(
    "--stop",
    is_flag=True,
    help="Stop the sandboxes that prism-agent has left running in --data-dir, and exit. They "
    "keep their files, and nothing stays mounted.",
)
@click.option(
    "--purge",
    is_flag=True,
    help="Remove the sandboxes that prism-agent has left in --data-dir, and exit. Without "
    "root, also remove its images, whose files your user could not delete.",
)
@click.option(
    "--take-over",
    is_flag=True,
    help="Record that --data-dir was moved here from a machine that is gone, and exit. The next "
    "agent continues as that node, as soon as the node is LOST.",
)
@click.option(
    "--probe",
    is_flag=True,
    help="Test the runtimes, print one line of JSON for each, and exit with 0 if one works.",
)
@settings.boolean_option(
    "--insecure", False, "Allow connections from other machines without TLS or authentication."
)
@settings.tls_options
@settings.audit_options
@settings.trace_options
@settings.common_options
def command(log_level: str, log_format: log.Format, log_file: str | None, **flags: Any) -> int:
    """Run the agent until it is stopped, or perform --stop, --purge, --take-over or --probe."""
    # The agent runs tools such as mkfs.ext4. PATH often lacks their directories, also for root.
    os.environ["PATH"] = f"{os.environ.get('PATH') or os.defpath}:/usr/sbin:/sbin"
    should_stop = flags.pop("stop")
    should_purge = flags.pop("purge")
    should_probe = flags.pop("probe")
    if should_stop and (should_purge or should_probe or flags["take_over"]):
        raise InvalidArgumentError("--stop: cannot be used with --purge, --probe or --take-over")
    if should_purge and should_probe:
        raise InvalidArgumentError("--purge: cannot be used with --probe")
    ends_sandboxes = should_stop or should_purge
    if flags.pop("take_over"):
        if should_purge or should_probe:
            raise InvalidArgumentError("--take-over: cannot be used with --purge or --probe")
        _take_over(Path(flags["data_dir"]).absolute())
        return 0
    if not (ends_sandboxes or should_probe):
        settings.check_private_paths()
    settings.hide_join_secrets()
    tls_files = settings.configure_tls(flags, PeerRole.AGENT)
    audit = settings.open_audit_log(flags)
    traces = flags.pop("traces")
    agent_settings = replace(_to_settings(flags), audit=audit, tls_files=tls_files)
    log.configure(log_level, log_format, log_file)
    listening.warn_if_expiring()
    if ends_sandboxes and not os.path.isdir(agent_settings.data_dir):
        return 0  # the next step would create the directory
    if runs_programs(agent_settings.runtime):
        data_dir = None if should_probe else agent_settings.data_dir
        _become_root_of_namespace(data_dir, is_purge=ends_sandboxes)
    log.start()
    if should_probe:
        return 0 if asyncio.run(selftest(agent_settings.runtime, agent_settings.vm)) else 1
    if not ends_sandboxes:
        tracing.configure(traces, "prism-agent")
    memory.configure(_GC_THRESHOLDS)
    with asyncio.Runner(loop_factory=AgentLoop) as runner:
        if ends_sandboxes:
            runner.run(purge(agent_settings.data_dir, keeps_files=should_stop))
        else:
            runner.run(Agent(agent_settings).run())
    return 0


def main() -> None:
    """Run `prism-agent`."""
    add_missing_calls()
    process.end(settings.run(command))


if __name__ == "__main__":
    main()
