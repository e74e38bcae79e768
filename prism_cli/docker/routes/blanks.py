"""Fields that Docker always sends, with their values when nothing is set.

Programs and `--format` templates fail if a field is missing. `make compare-api` finds missing
fields.
"""

from typing import Any, Final


def _blank(texts: str = "", numbers: str = "", flags: str = "", nulls: str = "") -> dict[str, Any]:
    kinds = ((texts, ""), (numbers, 0), (flags, False), (nulls, None))
    return {name: value for names, value in kinds for name in names.split()}


STORAGE: Final = {"GraphDriver": {"Name": "prism", "Data": None}}
CONTAINER: Final = STORAGE | _blank(
    texts="AppArmorProfile HostnamePath HostsPath LogPath MountLabel ProcessLabel ResolvConfPath"
)
CONFIG: Final = _blank(
    texts="Domainname Hostname Image User WorkingDir",
    flags="AttachStderr AttachStdin AttachStdout OpenStdin StdinOnce Tty",
    nulls="Cmd Entrypoint Env Labels OnBuild Volumes",
)
#: `HostConfig` in the description of a container. The container's settings replace these values.
HOST_CONFIG: Final = _blank(
    texts="Cgroup CgroupParent CgroupnsMode ContainerIDFile CpusetCpus CpusetMems Isolation "
    "PidMode UTSMode UsernsMode VolumeDriver",
    numbers="BlkioWeight CpuCount CpuPercent CpuPeriod CpuQuota CpuRealtimePeriod "
    "CpuRealtimeRuntime CpuShares IOMaximumBandwidth IOMaximumIOps Memory MemoryReservation "
    "MemorySwap NanoCpus OomScoreAdj ShmSize",
    flags="AutoRemove OomKillDisable Privileged PublishAllPorts ReadonlyRootfs",
    nulls="Binds BlkioDeviceReadBps BlkioDeviceReadIOps BlkioDeviceWriteBps BlkioDeviceWriteIOps "
    "BlkioWeightDevice CapAdd CapDrop DeviceCgroupRules DeviceRequests Devices Dns DnsOptions "
    "DnsSearch ExtraHosts GroupAdd Links MaskedPaths MemorySwappiness PidsLimit PortBindings "
    "ReadonlyPaths SecurityOpt Ulimits VolumesFrom",
) | {"ConsoleSize": [0, 0], "IpcMode": "private", "NetworkMode": "default", "Runtime": "runc"}
_ADDRESSES: Final = _blank(
    texts="EndpointID Gateway GlobalIPv6Address IPAddress IPv6Gateway MacAddress",
    numbers="GlobalIPv6PrefixLen IPPrefixLen",
)
ENDPOINT: Final = _ADDRESSES | _blank(nulls="Aliases DNSNames DriverOpts IPAMConfig Links")
NETWORK_SETTINGS: Final = _ADDRESSES | _blank(
    texts="Bridge LinkLocalIPv6Address SandboxID SandboxKey",
    numbers="LinkLocalIPv6PrefixLen",
    flags="HairpinMode",
    nulls="SecondaryIPAddresses SecondaryIPv6Addresses",
)
BLOCK_STATS: Final = _blank(
    nulls="io_merged_recursive io_queue_recursive io_service_bytes_recursive io_serviced_recursive "
    "io_service_time_recursive io_time_recursive io_wait_time_recursive sectors_recursive"
)
SWARM: Final = _blank(
    texts="Error NodeAddr NodeID", flags="ControlAvailable", nulls="RemoteManagers"
) | {"LocalNodeState": "inactive"}
INFO: Final = _blank(
    texts="CgroupDriver CgroupVersion DockerRootDir HttpProxy HttpsProxy InitBinary Isolation "
    "KernelVersion NoProxy OSVersion",
    numbers="NEventsListener NFd NGoroutines",
    flags="BridgeNfIp6tables BridgeNfIptables CPUSet CPUShares Debug ExperimentalBuild "
    "IPv4Forwarding KernelMemoryTCP LiveRestoreEnabled OomKillDisable SwapLimit",
    nulls="GenericResources Warnings",
) | {name: [] for name in ("CDISpecDirs", "DriverStatus", "Labels", "SecurityOptions")}
