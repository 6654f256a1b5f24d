"""The top-level commands, in the order of ``lictor -help``, and the module that declares each."""

import importlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from cli.errors import UsageError
from cli.terminal.flags import (
    HELP,
    HELP_WORDS,
    Command,
    Commands,
    HelpRequested,
    suggest,
)
from cli.terminal.output import called_as_consul


class TopLevel(NamedTuple):
    """A top-level command."""

    module: str
    """Its module in `cli.commands`, which is imported only when the command runs."""
    summary: str
    subcommand_modules: tuple[str, ...] = ()
    """Further modules, which only their own subcommands and the help need."""


GROUPS = {
    "OBSERVE": {
        "demo": TopLevel("demo.command", "Run a local demo: a cluster, two apps, denied calls and failover"),
        "ui": TopLevel("observe.ui", "Open the web UI"),
        "status": TopLevel(
            "observe.status", "Show the status of servers, agents, services and calls, worst problems first"
        ),
        "sidecars": TopLevel("observe.status", "List the sidecars on all hosts, unhealthy ones first"),
        "members": TopLevel("members.command", "List the cluster's members"),
        "health": TopLevel("catalog.health", "Show the health of a service's instances, or all health checks"),
        "top": TopLevel("observe.top", "Show live call, error and denial rates by service"),
        "tap": TopLevel("observe.tap", "Stream live calls to a service"),
        "why": TopLevel("observe.why", "Diagnose why calls from one service to another fail, and how to fix it"),
        "logs": TopLevel("observe.monitor", "Show the log of the agent, a sidecar or a gateway"),
        "check": TopLevel(
            "check.command", "Check host and cluster health: clocks, ports, certificates, Raft, sidecars"
        ),
    },
    "SERVICE MESH": {
        "services": TopLevel("setup.services", "Add, register, deregister, list and inspect services"),
        "catalog": TopLevel("catalog.command", "List nodes, services, instances and datacenters"),
        "connect": TopLevel(
            "connect.command",
            "Run a sidecar proxy, or print the environment variables for its upstreams",
            ("connect.envoy", "connect.expose", "connect.redirect"),
        ),
        "exec": TopLevel("connect.exec", "Run a command in the private network of a service on this host"),
        "gateway": TopLevel("connect.gateway", "Run an ingress or egress gateway"),
        "acme": TopLevel("mesh.acme", "Order a gateway's ACME certificate now"),
        "intentions": TopLevel("intentions.command", "Allow and deny calls between services"),
        "identity": TopLevel("mesh.identity", "Revoke and restore identities"),
        "config": TopLevel("mesh.config", "Manage configuration entries: routing, traffic splitting, failover"),
        "canary": TopLevel("mesh.canary", "Roll out a new version step by step, with an automatic rollback"),
        "peering": TopLevel("mesh.peering", "Peer with other clusters, to share selected services"),
    },
    "FILES": {
        "apply": TopLevel(
            "apply.command",
            "Apply intentions, configuration entries, policies, roles and keys from files, atomically",
        ),
        "export": TopLevel("apply.command", "Export the cluster's configuration as a file for lictor apply"),
        "history": TopLevel("history.command", "Show what has changed, with diffs, or a service's timeline"),
        "undo": TopLevel("history.undo", "Revert a write, a whole apply or a deleted tree"),
        "import": TopLevel("from_consul.command", "Import data from a running Consul cluster"),
        "migrate": TopLevel("migrate.command", "Migrate from a running Consul cluster, one host at a time"),
        "validate": TopLevel("validate.command", "Check configuration files without starting anything"),
    },
    "KEYS, LOCKS, EVENTS": {
        "kv": TopLevel("kv.command", "Get, put, delete, export and import keys"),
        "session": TopLevel("kv.session", "Create, list, renew and destroy sessions"),
        "lock": TopLevel("kv.lock", "Run a program while holding a lock"),
        "watch": TopLevel("kv.watch", "Watch for changes, and print them or run a handler"),
        "event": TopLevel("kv.event", "Send a user event to the agents of the cluster"),
    },
    "ACCESS": {
        "acl": TopLevel("acl.command", "Manage ACL tokens, policies and roles"),
        "login": TopLevel("acl.login", "Log in with a JWT or through OIDC"),
        "logout": TopLevel("acl.login", "Delete a token created by lictor login"),
        "audit-log": TopLevel("audit_log", "Show who changed what, and verify that record"),
        "join-token": TopLevel("members.join_token", "Create, list and revoke the tokens that let hosts join"),
        "expel": TopLevel("members.expel", "Lock a host out: revoke its certificates and ACL tokens"),
        "keygen": TopLevel("keys.keygen", "Generate the cluster's shared secret"),
        "secure": TopLevel("keys.secure", "Replace every key that derives from the encrypt key"),
        "ca": TopLevel("certificates.ca", "Manage the mesh CA's roots, and an external CA"),
        "tls": TopLevel("certificates.tls", "Manage the node CA and node certificates"),
    },
    "SERVERS AND AGENTS": {
        "setup": TopLevel("setup.command", "Start a new cluster with secure defaults, or join one"),
        "agent": TopLevel("agent.command", "Run an agent, as a server or a client"),
        "info": TopLevel("observe.status", "Show the agent's settings and statistics"),
        "settings": TopLevel("agent.settings", "Show the effective settings, or change one on all nodes"),
        "reload": TopLevel("observe.status", "Reload the agent's configuration"),
        "drain": TopLevel("agent.drain", "Stop new calls to an instance or a host, and wait for the open ones"),
        "undrain": TopLevel("agent.drain", "Put an instance or a host back in service, and wait for its calls"),
        "maint": TopLevel("agent.maint", "Enable or disable maintenance mode for a node or service"),
        "monitor": TopLevel("observe.monitor", "Stream the agent's log"),
        "debug": TopLevel("agent.debug", "Collect an agent's debugging information into an archive"),
        "join": TopLevel("members.command", "Join the agent to a cluster"),
        "leave": TopLevel("members.command", "Gracefully leave the cluster and shut the agent down"),
        "force-leave": TopLevel("members.command", "Remove a failed node from the cluster"),
        "rtt": TopLevel("members.rtt", "Estimate the round-trip time between two nodes"),
        "operator": TopLevel(
            "operator.command", "Manage the servers: Raft peers, leadership, autopilot, federation, keys"
        ),
        "upgrade": TopLevel("upgrade.command", "Run a rolling upgrade, with a health check after each node"),
        "snapshot": TopLevel("snapshot.command", "Save, restore and inspect the replicated state"),
        "kubernetes": TopLevel(
            "kubernetes.command", "Connect a Kubernetes cluster: catalog sync and sidecar injection"
        ),
    },
    "LOCAL TESTING": {
        "cluster": TopLevel(
            "local.cluster",
            "Run a local cluster and inject faults. NAME is a node, a service, a name prefix, or the word leader",
        ),
        "chaos": TopLevel(
            "local.chaos", "Run clients against a cluster while injecting faults, and verify consistency"
        ),
    },
    "OTHER": {
        "completion": TopLevel("completion.command", "Print a completion script for bash, zsh or fish"),
        "version": TopLevel("version", "Print the version"),
    },
}
"""The commands by help section."""
TOP_LEVEL_COMMANDS = {word: command for group in GROUPS.values() for word, command in group.items()}
CONSUL_MODULES = {"tls": "certificates.tls_consul"}
"""The modules to use instead when run as ``consul``, for commands whose files and flags differ in Consul."""


def load_for(word: str, argv: Sequence[str]) -> dict[str, Command]:
    """Return the commands among which these arguments select. A sidecar keeps all that it imports in memory."""
    commands = load(word, is_whole=False)
    if argv and (argv[0].startswith("-") or f"{word} {argv[0]}" in commands):
        return commands
    return load(word)


def load(word: str, *, is_whole: bool = True) -> dict[str, Command]:
    """Import a top-level command's modules and return its subcommands by full name."""
    module = TOP_LEVEL_COMMANDS[word].module
    if called_as_consul():
        module = CONSUL_MODULES.get(word, module)
    modules = (module, *TOP_LEVEL_COMMANDS[word].subcommand_modules) if is_whole else (module,)
    commands = Commands()
    for name in modules:
        commands |= importlib.import_module(f"cli.commands.{name}").commands
    return {name: command for name, command in commands.items() if name.partition(" ")[0] == word}


def find(commands: Mapping[str, Command], word: str, argv: Sequence[str]) -> tuple[str, list[str]]:
    """Return the full name of the command that the arguments select, and the remaining arguments."""
    for count in (2, 1, 0):
        name = " ".join([word, *argv[:count]])
        if len(argv) >= count and name in commands:
            return name, list(argv[count:])
    if not argv or argv[0] in HELP_WORDS:
        raise HelpRequested
    subcommand = " ".join(part for part in argv[:2] if not part.startswith("-"))
    names = [name.partition(" ")[2] for name in commands]
    if (len(argv) == 1 or argv[1] in HELP) and any(name.startswith(f"{argv[0]} ") for name in names):
        raise HelpRequested
    hint = suggest(subcommand, names) or f" Available commands: {', '.join(names)}."
    raise UsageError(f"lictor {word}: unknown command {subcommand or argv[0]!r}.{hint}")
