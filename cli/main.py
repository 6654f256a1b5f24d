"""The ``lictor`` command: finds the command that was typed, runs it, turns errors into exit codes.

Only the module of that command is imported, so that ``lictor version`` starts quickly.
"""

from __future__ import annotations

import importlib
import os
import sys
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path

from cli.absent import reason_of
from cli.compiled import warning
from cli.errors import EXIT_CODES, EXIT_REFUSED, EXIT_USAGE, CliError, NoAgent, UsageError
from cli.flags import (
    HELP,
    Command,
    Commands,
    HelpWanted,
    command_lines,
    family_usage,
    parse,
    suggest,
    usage,
)
from cli.output import called_as_consul, note, say, warning_printer
from cli.standard_streams import StdoutError, discard_stdout, prepare_streams
from raftstate.model.input_warnings import WarningsTo

HELP_WORDS = (*HELP, "help")
"""What asks for help in the place of a command."""

TRACEBACK = "LICTOR_TRACEBACK"
"""Set, it lets an unexpected error show its traceback."""
FAMILIES = {
    "demo": ("cli.demo.command", "Show the mesh at work on this machine: a cluster, two apps, refusals, failures"),
    "ui": ("cli.commands.ui", "Open the agent's web page"),
    "services": ("cli.commands.services", "Register, deregister and list services, and show one"),
    "intentions": ("cli.commands.intentions", "Allow and deny calls between services"),
    "identity": ("cli.commands.identity", "Revoke and restore identities"),
    "config": ("cli.commands.config", "Route, split and resolve traffic: write, read, list, delete entries"),
    "why": ("cli.commands.why", "Say why calls from one service to another fail, and how to mend it"),
    "check": ("cli.check.command", "Examine this host and the cluster: clocks, ports, certificates, raft, sidecars"),
    "apply": (
        "cli.commands.apply",
        "Make intentions, entries, policies, roles and keys as files say, all or none",
    ),
    "export": ("cli.commands.apply", "Write them from a running cluster as such a file"),
    "import": ("cli.from_consul.command", "Carry over what a running Consul cluster has"),
    "connect": ("cli.sidecar.command", "Run a sidecar; print its upstreams' environment"),
    "gateway": ("cli.sidecar.gateway", "Run a gateway: the way into the mesh, or out of it"),
    "catalog": ("cli.commands.catalog", "List nodes, services, instances and datacenters"),
    "health": ("cli.commands.health", "Show the instances of a service, or all checks, with their health"),
    "members": ("cli.commands.status", "List the cluster's members"),
    "rtt": ("cli.commands.rtt", "Estimate the round-trip time between two nodes"),
    "status": ("cli.commands.status", "Show how servers, agents, services and calls are, worst first"),
    "sidecars": ("cli.commands.status", "List the sidecars of all hosts, those in trouble first"),
    "info": ("cli.commands.status", "Show the agent's settings and statistics"),
    "top": ("cli.commands.top", "Show services with their calls, errors and refusals, live"),
    "tap": ("cli.commands.tap", "Show the calls to a service as they happen"),
    "kv": ("cli.commands.kv", "Get, put, delete, export and import keys"),
    "watch": ("cli.commands.watch", "Wait for a change, and print it or run a program with it"),
    "event": ("cli.commands.event", "Send a user event to the agents of the cluster"),
    "session": ("cli.commands.session", "Create, list, renew and destroy sessions"),
    "lock": ("cli.commands.lock", "Run a program while holding a lock"),
    "acl": ("cli.commands.acl", "Manage access control: tokens, policies, roles"),
    "login": ("cli.commands.login", "Log in with another system's token, or by browser"),
    "logout": ("cli.commands.login", "Delete the token of a login"),
    "ca": ("cli.commands.ca", "Show and rotate the certificate authority's roots"),
    "tls": ("cli.commands.tls", "Make the node certificates of a cluster by hand"),
    "join-token": ("cli.commands.join_token", "Make the tokens with which new hosts join the cluster"),
    "keygen": ("cli.commands.keygen", "Make the secret that the hosts of a cluster share"),
    "operator": ("cli.commands.operator", "Manage the servers: raft peers, leadership, autopilot"),
    "upgrade": ("cli.commands.upgrade", "Upgrade the nodes one after the other, each checked before the next"),
    "snapshot": ("cli.commands.snapshot", "Save, restore and inspect the replicated state"),
    "agent": ("cli.commands.agent", "Run one node, server or client"),
    "validate": ("cli.commands.validate", "Check configuration files without starting anything"),
    "reload": ("cli.commands.status", "Have the agent reload its configuration"),
    "maint": ("cli.commands.maint", "Take a node or a service out of service for maintenance, and back"),
    "logs": ("cli.commands.monitor", "Show the last lines of the agent's log"),
    "monitor": ("cli.commands.monitor", "Show the agent's log as it is written"),
    "debug": ("cli.commands.debug", "Collect what explains a problem of an agent into one archive"),
    "join": ("cli.commands.status", "Confirm that agents are in one cluster"),
    "leave": ("cli.commands.status", "Have the agent leave the cluster and end"),
    "force-leave": ("cli.commands.status", "Remove a failed node from the cluster"),
    "cluster": (
        "cli.cluster.commands",
        "Run a cluster on this machine, and inject faults. NODE is a name, the beginning of one, or: leader",
    ),
    "chaos": ("cli.chaos.commands", "Test a cluster: clients under faults, and a check of what they read"),
    "completion": ("cli.completion", "Print the script by which bash, zsh or fish complete commands"),
    "version": ("cli.commands.version", "Print the version"),
}
GROUPS = {
    "LOOK": ("demo", "ui", "status", "sidecars", "members", "health", "top", "tap", "why", "logs", "check"),
    "SERVICES AND CALLS": ("services", "catalog", "connect", "gateway", "intentions", "identity", "config"),
    "FILES": ("apply", "export", "import", "validate"),
    "KEYS, LOCKS, EVENTS": ("kv", "session", "lock", "watch", "event"),
    "ACCESS": ("acl", "login", "logout", "join-token", "keygen", "ca", "tls"),
    "SERVERS AND AGENTS": (
        *("agent", "info", "reload", "maint", "monitor", "debug", "join", "leave", "force-leave", "rtt"),
        *("operator", "upgrade", "snapshot"),
    ),
    "TRY AND TEST": ("cluster", "chaos"),
    "THIS COMMAND": ("completion", "version"),
}
"""The commands as the help lists them: each once."""
ALIASES = {
    "service": "services",
    "intention": "intentions",
    "snapshots": "snapshot",
    "identities": "identity",
    "sessions": "session",
    "-v": "version",
    "-version": "version",
    "--version": "version",
}

CONSULS_ERROR, CONSULS_UNKNOWN = 1, 127
"""Exit codes of Consul's command: for every error, and where it does not know the first word."""


def _consuls_code(argv: Sequence[str]) -> int:
    """Return the exit code of an error that scripts know from Consul's command."""
    word = ALIASES.get(argv[0], argv[0])
    if word not in FAMILIES and reason_of(argv) is None:
        return CONSULS_UNKNOWN
    return 2 if (word, *argv[1:2]) == ("intentions", "check") else CONSULS_ERROR  # whose 1 says: denied


def overview() -> str:
    """Return the help text of ``lictor`` itself."""
    width = max(map(len, FAMILIES))
    lines = ["Usage: lictor COMMAND [flags]", "", "  A service mesh: identity, intentions and mutual TLS.", ""]
    lines.append("Commands:")
    for title, words in GROUPS.items():
        lines += [f"  {title}", *(f"  {word:<{width}}  {FAMILIES[word][1]}" for word in words)]
    lines += [
        "",
        "Flags are typed -name VALUE, -name=VALUE or --name VALUE; -- ends them. Every command that asks an agent",
        "takes -http-addr (or LICTOR_HTTP_ADDR, CONSUL_HTTP_ADDR; default 127.0.0.1:8500) and -wait (default 10s).",
        "",
        "Exit codes:",
        *(f"  {code}  {meaning}" for code, meaning in EXIT_CODES.items()),
    ]
    return "\n".join(lines)


CONSULS = {"tls": "cli.commands.tls_consul"}
"""Families that do something else under Consul's name, because its files and flags mean something else."""


def load(word: str) -> dict[str, Command]:
    """Import the module of a word's commands, and return them by their full names."""
    own = FAMILIES[word][0]
    commands: Commands = importlib.import_module(CONSULS.get(word, own) if called_as_consul() else own).commands
    return {name: command for name, command in commands.items() if name.partition(" ")[0] == word}


def find(commands: Mapping[str, Command], word: str, argv: Sequence[str]) -> tuple[str, list[str]]:
    """Return the full name of the command that the arguments after the word name, and the remaining ones."""
    for count in (2, 1, 0):
        name = " ".join([word, *argv[:count]])
        if len(argv) >= count and name in commands:
            return name, list(argv[count:])
    if not argv or argv[0] in HELP_WORDS:
        raise HelpWanted
    typed = " ".join(part for part in argv[:2] if not part.startswith("-"))
    names = [name.partition(" ")[2] for name in commands]
    if (len(argv) == 1 or argv[1] in HELP) and any(name.startswith(f"{argv[0]} ") for name in names):
        raise HelpWanted
    hint = suggest(typed, names) or f" It is one of: {', '.join(names)}."
    raise UsageError(f"lictor {word}: unknown command {typed or argv[0]!r}.{hint}")


def run(argv: Sequence[str]) -> int:
    """Run one command line. Returns the exit code; raises :class:`CliError`."""
    if not argv or argv[0] in HELP_WORDS:
        if len(argv) > 1 and argv[0] == "help":
            return run([*argv[1:], "-help"])
        say(overview())
        return 0 if argv else CONSULS_UNKNOWN if called_as_consul() else EXIT_USAGE
    if list(argv[:2]) == ["connect", "ca"]:
        argv = argv[1:]  # where Consul has these commands
    word = ALIASES.get(argv[0], argv[0])
    if (absent := reason_of([word, *argv[1:]])) is not None:
        raise CliError(f"lictor {absent[0]} is not there: {absent[1]}")
    if word not in FAMILIES:
        raise UsageError(f"lictor: unknown command {argv[0]!r}.{suggest(word, list(FAMILIES))} See: lictor -help")
    commands = load(word)
    try:
        name, left = find(commands, word, argv[1:])
    except HelpWanted:
        say(family_usage(word, FAMILIES[word][1], commands))
        return 0 if argv[-1] in HELP_WORDS else CONSULS_ERROR if called_as_consul() else EXIT_USAGE
    command = commands[name]
    try:
        args = parse(command, name, left)
    except HelpWanted:
        say(usage(command, name))
        if name == word and len(commands) > 1:
            say("\nCommands:")
            say("\n".join(command_lines(word, commands)))
        return 0
    try:
        return command.run(args) or 0
    except Exception as error:
        from node.errors import NodeError  # it loads much, which not every command needs

        if isinstance(error, NodeError):
            raise CliError(str(error)) from None
        raise


def main(argv: Sequence[str] | None = None) -> int:
    """Entry point: run the command line, report an error, return the exit code."""
    prepare_streams()
    if (stale := warning()) is not None:
        note(f"Warning: {stale}")
    argv = sys.argv[1:] if argv is None else argv
    try:
        with WarningsTo(warning_printer()):
            code = run(argv)
        sys.stdout.flush()
        return code
    except CliError as error:
        note(f"Error: {error}")
        if isinstance(error, NoAgent):
            from cli.cluster.supervisor import advice

            if text := advice(str(error)):
                note(text)
        return _consuls_code(argv) if called_as_consul() else error.exit_code
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:  # the reader of the output has exited, as with ``| head``
        discard_stdout()
        return 141
    except StdoutError as error:
        discard_stdout()
        note(f"Error: cannot write to stdout: {error.strerror}. The output is incomplete")
        return EXIT_REFUSED
    except Exception as error:
        if os.environ.get(TRACEBACK):
            raise
        note(f"Error: {_bug(error)}")
        return EXIT_REFUSED


def _bug(error: Exception) -> str:
    frame = traceback.extract_tb(error.__traceback__)[-1]
    where = f"{Path(frame.filename).name}:{frame.lineno}"
    if isinstance(error, OSError) and error.strerror:
        return f"{error.strerror}" + (f": {error.filename}" if error.filename else "") + f" ({where})"
    return (
        f"{type(error).__name__} at {where}: this is a bug in lictor. Please report it; {TRACEBACK}=1 shows the"
        " traceback, which may hold secrets"
    )
