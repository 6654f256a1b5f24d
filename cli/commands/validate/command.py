"""``lictor validate``: check configuration files without starting or changing anything."""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from cli.commands.apply.formats import FILE_BYTES_MAX, parse_documents
from cli.commands.apply.route_warnings import warn_of_routing_differences
from cli.commands.catalog.services import service_name
from cli.errors import EXIT_FAILED, CliError, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import expand_paths, first_line, is_cluster_toml, parse_object, read_text
from cli.terminal.output import echo, note
from cli.terminal.rows import PRINT_JSON, print_if_json
from node.api.desired_state.plan import merge_states
from node.api.desired_state.rows import SECTIONS, Row, parse_rows
from node.config.input.account_references import translate_document, translate_entry
from node.host.pipes import is_pipe
from raftstate.model.values.input_warnings import WarningsTo, lenient, warn
from raftstate.model.values.pod_identity import own_identity
from raftstate.user_errors import InvalidFile
lazy from cli.commands.validate.agent import agent_config_problems
lazy from cli.local.cluster.layout import Plan
lazy from node.config.consul.definitions import read_checks, read_services
lazy from node.config.consul.keys import KEYS, OLD_NAMES, TABLES
lazy from node.config.consul.merge import merge
lazy from node.config.consul.parsed_config import classify_keys
lazy from node.config.file import load_tables, read_tables
lazy from node.config.input.config_entries import stored_entry
lazy from node.errors import ConfigErrors, NodeError
lazy from node.security.tls.https import check_https_files
lazy from raftstate.acl import BadRules, parse_rules
lazy from raftstate.acl.rules import NAMED_RESOURCES, SINGLETON_RESOURCES, without_empty_levels
lazy from raftstate.entries.entry_limits import limit_problem
lazy from raftstate.entries.kinds import KINDS, unknown_kind

SUFFIXES = (".toml", ".json", ".hcl")
SHARED_KEYS = {
    "check", "checks", "connect", "locality", "partition", "service", "services", "tagged_addresses",
}  # fmt: skip
"""Keys of an agent's configuration that service definitions have as well."""

_SERVICE_ONLY_KEYS = frozenset(("address", "check", "checks", "connect", "id", "port", "tags"))
"""Keys that service definitions have but ACL rules do not."""
_MESH_KEYS = frozenset(section.lower() for section in SECTIONS)

commands = Commands()


def file_type(path: str, text: str) -> str:
    """Return a file's type: ``mesh``, ``rules``, ``entry``, ``services`` or ``agent``.

    ``mesh`` is a file for ``lictor apply``. ``agent`` is Consul agent configuration that contains more than services.
    Raises UserFacingError if the file cannot be parsed as JSON or HCL.
    """
    if Path(path).suffix.lower() in (".yaml", ".yml"):
        return "mesh"
    if not _rules_problem(text):
        return "rules"
    content = parse_object(text, path, "service definitions, a configuration entry, a mesh file or a policy's rules")
    keys = {key.lower() for key in content}
    if {key.replace("_", "") for key in keys} <= _MESH_KEYS:
        return "agent" if _has_bootstrap_entries(content) else "mesh"
    if keys & {"name", "kind"}:  # a bare service definition, or a configuration entry
        return "entry" if "kind" in keys and "service" not in keys else "services"
    if _looks_like_acl_rules(content):
        return "rules"
    agent_keys = keys & {*KEYS, *OLD_NAMES, *TABLES}
    return "agent" if agent_keys - SHARED_KEYS or not agent_keys & {"service", "services"} else "services"


def _has_bootstrap_entries(content: dict[str, Any]) -> bool:
    """Whether the content has bootstrap entries (``config_entries { bootstrap { … } }``)."""
    parts = content.get("config_entries")
    return any("bootstrap" in part for part in (parts if isinstance(parts, list) else [parts]) if part)


def file_problems(path: str, text: str, rows: list[Row]) -> Iterator[str]:
    """Yield the problems in a file that is not agent configuration, and add its valid rows to ``rows``."""
    try:
        match file_type(path, text):
            case "rules":
                yield from filter(None, [_rules_problem(text)])
            case "mesh":
                rows += merge_states(
                    (path, parse_rows(translate_document(document, own_identity), path))
                    for document in parse_documents(text, path)
                ).rows
            case "entry":
                rows.append(_validate_entry(parse_object(text, path, "a configuration entry")))
            case _:
                yield from _service_problems(parse_object(text, path, "service definitions"))
    except InvalidFile as error:
        yield error.problem
    except UserFacingError as error:
        yield str(error)


def _is_agent_config(path: str, text: str) -> bool:
    try:
        with lenient(), WarningsTo(lambda _: None):  # they follow when the file is checked
            return file_type(path, text) == "agent"
    except UserFacingError:
        return False  # the per-file check reports the error


def _rules_problem(text: str) -> str:
    """Return why a text is not valid ACL policy rules, or "" if it is."""
    try:
        return "" if parse_rules(without_empty_levels(text), new=True) else "there are no rules"
    except BadRules as error:
        return str(error)


def _looks_like_acl_rules(content: dict[str, Any]) -> bool:
    """Whether all keys are ACL rule keys, as in ``acl = "read"`` and ``key "config/" { … }``."""

    def is_rule(key: str, value: object) -> bool:
        if isinstance(value, str):
            return key in SINGLETON_RESOURCES
        if not isinstance(value, dict) or not value or key.removesuffix("_prefix") not in NAMED_RESOURCES:
            return False
        return all(isinstance(item, dict) and _SERVICE_ONLY_KEYS.isdisjoint(item) for item in value.values())

    return all(is_rule(key, value) for key, value in content.items())


def _cluster_problems(path: str) -> Iterator[str]:
    try:
        tables = load_tables(Path(path))
        if "services" in tables or "gateways" in tables:
            tables.setdefault("nodes", Plan(3, 2).nodes())  # as lictor cluster up does
        check_https_files(read_tables(tables, Path(path)))
    except ConfigErrors as error:
        yield error.listing
    except NodeError as error:
        yield str(error)


def _validate_entry(entry: dict[str, Any]) -> Row:
    try:
        kind, name, fields = stored_entry(translate_entry(entry, own_identity))
    except ValueError as error:
        raise CliError(str(error)) from None
    if kind not in KINDS:
        raise CliError(unknown_kind(kind))
    if problem := limit_problem(kind, name, fields):
        raise CliError(problem)
    return Row(kind, name, fields)


def _service_problems(content: dict[str, Any]) -> Iterator[str]:
    """Yield the problems that an agent would find in service and check definitions."""
    has_blocks = not {"service", "services", "check", "checks"}.isdisjoint(key.lower() for key in content)
    parsed = classify_keys(merge([content if has_blocks and not service_name(content) else {"service": content}]))
    for _ in (*read_services(parsed), *read_checks(parsed)):
        pass  # errors are collected in parsed.problems
    yield from parsed.problems


def _is_cluster_file(path: str) -> bool:
    """As in ``lictor agent``, a file without a known extension is identified by its content."""
    suffix = Path(path).suffix.lower()
    if suffix == ".toml":
        return True
    is_unknown = is_pipe(path) or (suffix not in (*SUFFIXES, ".yaml", ".yml") and os.path.isfile(path))
    with suppress(UserFacingError):  # the caller reports it
        return is_unknown and is_cluster_toml(read_text(path, FILE_BYTES_MAX))
    return False


@commands.add(
    "validate",
    PRINT_JSON,
    Flag("quiet", "print nothing if everything is valid", switch=True),
    Flag("config-format", "treat all files as agent configuration: hcl or json", "FORMAT"),
    arguments="FILE|DIR…",
    example="cluster.toml services/",
)
def validate(args: Args) -> int:
    """Validate cluster.toml, Consul agent configuration, service definitions, configuration entries, ACL rules and
    mesh files.

    For agent configuration, it reports in one run everything that would stop the agent or differ from Consul, each
    with its fix. lictor agent reports the same at startup.
    """
    if args.text("config-format", "hcl") not in ("hcl", "json"):
        raise UsageError("lictor validate: -config-format must be hcl or json")
    problems = _quiet_problems(args) if args.boolean("quiet") else _problems(args, echo)
    if print_if_json(args, {"Valid": not problems, "Problems": problems}):
        return EXIT_FAILED if problems else 0
    for problem in problems:
        note(problem)
    if not problems and not args.boolean("quiet"):
        echo("Configuration is valid!")
    return EXIT_FAILED if problems else 0


def _quiet_problems(args: Args) -> list[str]:
    """Like `_problems`, but print the notes and warnings only if there is a problem."""
    notes: list[str] = []
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        problems = _problems(args, notes.append)
    if problems:
        for line in notes:
            echo(line)
        for text in warnings:
            warn(text)
    return problems


def _problems(args: Args, report: Callable[[str], None]) -> list[str]:
    """Return the problems of all files. ``report`` gets each line about an agent's configuration."""
    problems: list[str] = []
    texts: dict[str, str] = {}
    for path in expand_paths(args.positional, () if args.given("config-format") else SUFFIXES):
        if _is_cluster_file(path):
            problems += [f"{path}: {problem}" for problem in _cluster_problems(path)]
            continue
        try:
            text = read_text(path, FILE_BYTES_MAX)
        except UserFacingError as error:
            problems.append(str(error))
            continue
        if first_line(text) or path in args.positional:
            texts[path] = text
        else:
            warn(f"{path} is empty")
    if args.given("config-format") or any(_is_agent_config(path, text) for path, text in texts.items()):
        problems += agent_config_problems(texts, _validate_entry, report)
    else:
        rows: list[Row] = []
        problems += [
            f"{path}: {problem}" for path, text in texts.items() for problem in file_problems(path, text, rows)
        ]
        warn_of_routing_differences(rows)
    return problems
