"""All commands of `prismctl`. Each one is defined in the module that its entry names."""

from typing import Final

import click

from prism_cli.global_options import GLOBAL_OPTIONS, merge_settings
from prism_cli.groups import CommandGroup, Entry

#: The most common commands. They work with and without the word `sandbox`.
_SHORT: Final = {
    "run": Entry("Run a command in a new sandbox, and remove it", "sandbox.run"),
    "create": Entry("Create sandboxes", "sandbox.create.command"),
    "exec": Entry("Run a command in a sandbox", "sandbox.exec"),
    "shell": Entry("Open a shell in a sandbox", "sandbox.exec"),
    "ls": Entry("List sandboxes", "sandbox.show"),
    "logs": Entry("Show the output of a sandbox", "sandbox.logs"),
    "cp": Entry("Copy files to and from sandboxes", "sandbox.cp"),
    "start": Entry("Start stopped sandboxes again", "sandbox.lifecycle"),
    "stop": Entry("Stop sandboxes, and keep their files", "sandbox.lifecycle"),
    "restore": Entry("Go back to the files of a snapshot", "snapshot.saving"),
    "rm": Entry("Remove sandboxes and their files", "sandbox.lifecycle"),
    "kill": Entry("End one exec of a sandbox", "sandbox.exec"),
}
_SANDBOX: Final = CommandGroup(
    "Create sandboxes, run code in them, and remove them.",
    {
        "Also without the word sandbox": _SHORT,
        "Commands": {
            "info": Entry("Show the details of a sandbox", "sandbox.show"),
            "explain": Entry("Say what a sandbox waits for", "sandbox.show"),
            "execs": Entry(
                "List the execs of a sandbox: the commands that run or ran", "sandbox.exec"
            ),
            "connections": Entry(
                "List what a sandbox has reached, and what was refused", "sandbox.connections"
            ),
            "attach": Entry("Show the output of an exec again", "sandbox.exec"),
            "top": Entry("Show the CPU time and memory that sandboxes use", "sandbox.top"),
            "forward": Entry("Forward local ports to a sandbox", "sandbox.port"),
            "url": Entry("Print the URL of a port", "sandbox.port"),
            "allow": Entry("Let a sandbox reach more names or addresses", "sandbox.update"),
            "update": Entry("Change limits and network access", "sandbox.update"),
            "pause": Entry("Freeze the processes of sandboxes", "sandbox.lifecycle"),
            "resume": Entry("Continue paused sandboxes", "sandbox.lifecycle"),
            "snapshot": Entry("Save the disk of a sandbox", "snapshot.saving"),
            "fork": Entry("Create copies of a sandbox", "snapshot.saving"),
            "diff": Entry("List the changed files of a sandbox", "sandbox.diff"),
            "commit": Entry("Make an image of a sandbox", "image.sharing"),
        },
    },
)
_IMAGE: Final = CommandGroup(
    "Show and manage the images on the nodes.",
    {
        "Commands": {
            "pull": Entry("Download images to nodes", "image.commands"),
            "warm": Entry("Prepare the images of a whole suite", "image.warm"),
            "ls": Entry("List the images", "image.commands"),
            "info": Entry("Show the details of an image", "image.commands"),
            "rm": Entry("Remove images from the nodes", "image.commands"),
            "prune": Entry("Remove the build cache", "image.prune"),
            "build": Entry("Build an image from a Dockerfile", "image.build"),
            "import": Entry("Import an image from a file", "image.commands"),
            "export": Entry("Write an image to a file", "image.sharing"),
            "push": Entry("Upload an image to a registry", "image.sharing"),
            "login": Entry("Store credentials for a registry", "image.registries"),
            "logout": Entry("Remove credentials for registries", "image.registries"),
            "logins": Entry("List the registries with credentials", "image.registries"),
        }
    },
)
_SNAPSHOT: Final = CommandGroup(
    "Show, compare and remove snapshots, the saved disks of sandboxes.",
    {
        "Commands": {
            "ls": Entry("List the snapshots", "snapshot.commands"),
            "info": Entry("Show the details of a snapshot", "snapshot.commands"),
            "diff": Entry("List the changed files of a snapshot", "snapshot.files"),
            "cat": Entry("Print a file of a snapshot", "snapshot.files"),
            "pull": Entry("Get a snapshot from another node or region", "snapshot.commands"),
            "rm": Entry("Remove snapshots", "snapshot.commands"),
        }
    },
    advice="To take a snapshot, run: prismctl sandbox snapshot SANDBOX",
)
_HISTORY: Final = CommandGroup(
    "Show what sandboxes have done, step by step. They need the option --history.",
    {
        "Commands": {
            "steps": Entry("List the steps of a sandbox, or show one", "history.commands"),
            "ls": Entry("List and search the histories", "history.commands"),
            "info": Entry("Show the details of a history", "history.commands"),
            "annotate": Entry("Set scores and metadata of a history", "history.commands"),
            "export": Entry("Write histories as Parquet or JSON Lines", "history.export"),
            "rm": Entry("Remove the histories of deleted sandboxes", "history.commands"),
        }
    },
    examples=(
        "prismctl create rollout-7 --history 7d --label run=7",
        "prismctl history rollout-7",
        "prismctl history rollout-7 12",
        "prismctl history ls --label run=7",
    ),
    default="steps",
)
_RECORDING: Final = CommandGroup(
    "Show, move and remove recordings: the saved downloads of sandboxes.",
    {
        "Commands": {
            "ls": Entry("List the recordings", "recording"),
            "export": Entry("Write a recording to a file", "recording"),
            "import": Entry("Import a recording from a file", "recording"),
            "rm": Entry("Remove recordings", "recording"),
        }
    },
)
_VOLUME: Final = CommandGroup(
    "Create, show and remove volumes: directories that outlive sandboxes.",
    {
        "Commands": {
            "create": Entry("Create a volume", "volume"),
            "ls": Entry("List the volumes", "volume"),
            "info": Entry("Show the details of a volume", "volume"),
            "rm": Entry("Remove volumes and their files", "volume"),
        }
    },
)
_SECRET: Final = CommandGroup(
    "Store secrets for sandboxes, such as tokens and keys. Nobody can read them back.",
    {
        "Commands": {
            "create": Entry("Store a secret", "secret"),
            "ls": Entry("List the secrets, without their values", "secret"),
            "rm": Entry("Remove secrets", "secret"),
        }
    },
)
_SSH: Final = CommandGroup(
    "Use ssh, scp, rsync, git and editors with sandboxes.",
    {
        "Commands": {
            "setup": Entry("Let ssh connect to sandboxes as NAME.prism", "ssh.commands"),
            "proxy": Entry(
                "Serve SSH on standard input and output", "ssh.commands", is_hidden=True
            ),
        }
    },
    examples=("prismctl ssh setup", "ssh web.prism"),
    advice="For a shell in a sandbox, run: ssh {}.prism",
)
_NODE: Final = CommandGroup(
    "Show and manage the nodes that run sandboxes.",
    {
        "Commands": {
            "ls": Entry("List the nodes", "node.commands"),
            "info": Entry("Show the details of a node", "node.commands"),
            "top": Entry("Show what the sandboxes of each node use", "node.commands"),
            "grant": Entry("Get a secret for grpcurl on the port of a node", "node.commands"),
            "cordon": Entry("Place no new sandboxes on a node", "node.commands"),
            "uncordon": Entry("Place new sandboxes on a node again", "node.commands"),
            "drain": Entry("Move the sandboxes away from a node", "node.commands"),
            "crash": Entry("Rehearse the loss of a node", "node.commands"),
            "rm": Entry("Remove a node, and lock it out", "node.commands"),
        }
    },
)
_NODE_GROUP: Final = CommandGroup(
    "Manage node groups: nodes that the cluster starts and stops as it needs them.",
    {
        "Commands": {
            "create": Entry("Create a node group", "node.groups"),
            "ls": Entry("List the node groups", "node.groups"),
            "info": Entry("Show a node group with its nodes", "node.groups"),
            "update": Entry("Change a node group", "node.groups"),
            "rm": Entry("Remove a node group without nodes", "node.groups"),
        }
    },
)
_REGION: Final = CommandGroup(
    "Let several clusters work together.",
    {
        "Commands": {
            "join": Entry("Connect this cluster with another one", "cluster.regions"),
            "ls": Entry("List the regions", "cluster.regions"),
            "info": Entry("Show a region", "cluster.regions"),
            "leave": Entry("Let this cluster leave the regions", "cluster.regions"),
            "rm": Entry("Forget a region that is lost", "cluster.regions"),
        }
    },
)
_BENCH: Final = CommandGroup(
    "Measure the performance of a cluster.",
    {
        "Commands": {
            "workloads": Entry("Measure single operations (the default)", "bench.command"),
            "episodes": Entry("Run and check graded episodes", "bench.episodes_command"),
        }
    },
    examples=(
        "prismctl bench list",
        "prismctl bench first-command commands",
        "prismctl bench episodes --time-scale 0.05",
    ),
    default="workloads",
    no_args_is_help=False,
)
_INVITE: Final = CommandGroup(
    "Print the one command that adds a machine to the cluster.",
    {
        "Commands": {
            "control-node": Entry("Add a control node", "cluster.invite"),
            "agent": Entry("Add a node that runs sandboxes", "cluster.invite"),
            "laptop": Entry("Let a person use the cluster", "cluster.invite"),
            "revoke": Entry("Revoke the invitations for nodes", "cluster.invite"),
        }
    },
)
_CONTROL_NODE: Final = CommandGroup(
    "See and change the control nodes that hold the replicated state.",
    {
        "Commands": {
            "ls": Entry("List the control nodes", "cluster.control_nodes"),
            "info": Entry("Show the details of a control node", "cluster.control_nodes"),
            "add": Entry("Add a control node to the cluster", "cluster.control_nodes"),
            "rm": Entry("Remove a control node from the cluster", "cluster.control_nodes"),
            "transfer-leader": Entry("Let another control node lead", "cluster.control_nodes"),
        }
    },
)
_PROJECT: Final = CommandGroup(
    "Manage projects: each has its own sandboxes, data and quota. To work in one, use "
    "--project NAME or PRISM_PROJECT.",
    {
        "Commands": {
            "create": Entry("Create a project", "project.commands"),
            "ls": Entry("List the projects", "project.commands"),
            "info": Entry("Show the details of a project", "project.commands"),
            "update": Entry("Change quotas and weight", "project.commands"),
            "usage": Entry("Show what projects have used", "project.commands"),
            "rm": Entry("Remove an empty project", "project.commands"),
        }
    },
)
_TOKEN: Final = CommandGroup(
    "Manage tokens, which say who may use the cluster.",
    {
        "Commands": {
            "create": Entry("Create a token, and print it", "access.tokens"),
            "ls": Entry("List the tokens", "access.tokens"),
            "rotate": Entry("Replace a token by a new one", "access.tokens"),
            "revoke": Entry("Revoke a token", "access.tokens"),
        }
    },
)
_CERT: Final = CommandGroup(
    "Create certificates for daemons, instead of letting the cluster issue them.",
    {
        "Commands": {
            "init": Entry("Create a certificate authority", "access.certificates"),
            "issue": Entry("Create certificates for processes", "access.certificates"),
        }
    },
)


def _print_version(context: click.Context, _: click.Parameter, is_requested: bool) -> None:
    if is_requested and not context.resilient_parsing:
        from prism_contract import __version__

        click.echo(f"prismctl {__version__}")
        context.exit()


@click.pass_context
def _set_global_options(context: click.Context, /, **options: object) -> None:
    context.obj = merge_settings(None, options)


app: Final = CommandGroup(
    "Run untrusted code in sandboxes on a Prism cluster.",
    {
        "Sandboxes": {
            **_SHORT,
            "ps": Entry("List sandboxes", "sandbox.show", "ls", is_hidden=True),
            "history": _HISTORY,
            "sandbox": _SANDBOX,
        },
        "What sandboxes use": {
            "image": _IMAGE,
            "snapshot": _SNAPSHOT,
            "volume": _VOLUME,
            "recording": _RECORDING,
            "secret": _SECRET,
            "ssh": _SSH,
        },
        "Access": {
            "login": Entry("Log in to a cluster", "access.login"),
            "logout": Entry("Forget the token for a cluster", "access.login"),
            "whoami": Entry("Show who you are, and your role", "access.login"),
            "project": _PROJECT,
            "token": _TOKEN,
            "cert": _CERT,
        },
        "Cluster": {
            "info": Entry("Show the state of the cluster", "cluster.info"),
            "invite": _INVITE,
            "node": _NODE,
            "node-group": _NODE_GROUP,
            "control-node": _CONTROL_NODE,
            "region": _REGION,
            "backup": Entry("Write a backup of the cluster's state", "cluster.info"),
            "doctor": Entry("Check this machine, and its connection to the cluster", "doctor"),
            "bench": _BENCH,
        },
        "A cluster on this machine": {
            "up": Entry("Start it, and run code in a sandbox", "local.commands"),
            "down": Entry("Stop it, and keep its data", "local.commands"),
            "status": Entry("List its processes", "local.commands"),
        },
        "Tools": {
            "console": Entry("Open the web console", "console"),
            "docker": Entry("Run the containers of Docker's clients here", "docker.command"),
            "mcp": Entry("Give sandboxes to a language model", "mcp"),
            "completion": Entry("Print a completion script for your shell", "shell_scripts"),
        },
    },
    examples=(
        "prismctl up",
        "prismctl run python3 -c 'print(6 * 7)'",
        "prismctl create web --image python:3.12-slim --memory 1Gi",
        "prismctl exec web uname -a",
        "prismctl --api node1:8008,node2:8008 info",
    ),
    callback=_set_global_options,
    params=[
        click.Option(
            ["--version"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_print_version,
            help="Print the version.",
        ),
        *GLOBAL_OPTIONS,
    ],
)
