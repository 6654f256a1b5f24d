"""Every command that a remedy of ``lictor status`` or ``lictor why`` names is run by a test."""

import ast

from node.observability.diagnosis.reference import all_codes
from tests.e2e.datacenters import test_cross_cluster_traffic, test_federation_status, test_peering
from tests.e2e.diagnosis import test_advice, test_advice_cluster
from tests.support.diagnosis.advice import ROOT, SOURCES, Advice, advice_in, advice_in_source, unquoted_in

IN_OTHER_FILES = {
    Advice("canaries.CANARY_RUNNING", "canary status"): "tests/e2e/traffic/test_canary.py",
    Advice("canaries.CANARY_PAUSED", "canary status"): "tests/e2e/traffic/test_canary.py",
    Advice("canaries.CANARY_ROLLED_BACK", "canary reset"): "tests/e2e/traffic/test_canary.py",
    Advice("canaries.CANARY_LATER_VERSION", "canary reset"): "tests/e2e/traffic/test_after_canary.py",
    Advice("actions.AUTOMATIC_ACTION", "history"): "tests/simulation/cluster/misleading.py",
    Advice("actions.REMOVAL_HELD", "expel"): "tests/simulation/cluster/misleading.py",
    Advice("cluster.NODE_CUT_OFF", "snapshot save"): "tests/simulation/cluster/misleading.py",
    Advice("cluster.SERVER_IN_OTHER_CLUSTER", "snapshot save"): "tests/simulation/cluster/misleading.py",
    Advice("enforcement.PROXY_BEHIND", "intentions confirm"): "tests/e2e/authorization/test_enforcement.py",
    Advice("ca_schedules.LEAKED_ROOT_TRUSTED", "ca rotate"): "tests/e2e/trust/test_leaked_root.py",
    Advice("ca_schedules.LEAKED_NODE_CA_TRUSTED", "tls ca status"): "tests/e2e/trust/test_leaked_node_ca.py",
    Advice("cluster._SHRINK", "identity restore"): "tests/e2e/datacenters/test_linked_revocations.py",
    Advice("load._CALLERS", "operator callers"): "tests/e2e/servers/test_request_limits.py",
    Advice("cluster.MIGRATION_OUT_OF_SYNC", "migrate run"): "tests/e2e/consul/test_migration_failures.py",
    Advice("cluster.MIGRATION_PAUSED", "migrate finish"): "tests/e2e/consul/test_migration_failures.py",
    Advice("cluster.MIGRATION_PAUSED", "migrate resume"): "tests/e2e/consul/test_migration_failures.py",
    Advice("cluster.SETTING_NOT_APPLIED", "settings list"): "tests/e2e/agents/test_settings.py",
    Advice("cluster.AUDIT_LOG_GAP", "audit-log verify"): "tests/e2e/telemetry/test_audit_log.py",
    Advice("cluster.KEYS_FROM_ENCRYPT", "secure"): "tests/e2e/trust/test_secure.py",
    Advice("cluster.SECURE_UNFINISHED", "secure"): "tests/e2e/trust/test_secure.py",
    Advice("ca_schedules._ROTATE", "ca rotate"): "tests/e2e/diagnosis/test_expiry_warnings.py",
    Advice("ca_schedules._ROTATE", "tls ca rotate"): "tests/e2e/diagnosis/test_expiry_warnings.py",
    Advice("cluster.EXTERNAL_CA_FAILING", "ca set-config"): "tests/e2e/trust/test_external_ca.py",
    Advice("cluster.EXTERNAL_CA_TOKEN_EXPIRES", "ca set-config"): "tests/e2e/trust/test_external_ca.py",
    Advice("cluster.EXTERNAL_CA_EXPIRES", "ca rotate"): "tests/e2e/trust/test_external_ca.py",
    **{
        Advice(f"cluster.EXTERNAL_CA_{code}", command): "tests/e2e/trust/test_external_ca.py"
        for code in ("EXPIRES", "UNSIGNED")
        for command in ("ca csr", "ca install")
    },
    Advice("cluster.TOKEN_EXPIRES", "acl set-agent-token"): "tests/e2e/diagnosis/test_expiry_warnings.py",
    Advice("certificate_status.remedy_for", "acme renew"): "tests/hosts/test_acme.py",
    Advice("instances.APP_EXITED", "cluster start"): "tests/e2e/local_cluster/test_cluster_from_file.py",
    Advice("cluster._START_LOCAL", "cluster heal"): "tests/e2e/local_cluster/test_any_node.py",
    Advice("cluster.QUORUM_LOST", "cluster up"): "tests/e2e/local_cluster/test_resizing.py",
    Advice("cluster.QUORUM_LOST", "cluster status"): "tests/e2e/local_cluster/test_resizing.py",
    Advice("calls._BLACKHOLED", "cluster heal"): "tests/e2e/local_cluster/test_any_node.py",
    Advice("calls._BLACKHOLED", "config delete"): "tests/e2e/local_cluster/test_any_node.py",
    Advice("paths.ROOT_NOT_VALID_YET", "ca rotate"): "tests/e2e/trust/test_future_root.py",
    Advice("paths.TARGET_NOT_EXPORTED", "services export"): "tests/e2e/datacenters/test_peer_routing.py",
    Advice("instances.REDIRECTION_MISSING", "connect redirect-traffic"): "tests/hosts/test_permissive.py",
    Advice("instances.REDIRECTION_INCOMPLETE", "connect redirect-traffic"): "tests/hosts/test_permissive.py",
    Advice("paths.NO_UPSTREAM", "services add"): "tests/e2e/trust/test_setup.py",
    Advice("processes.setup_command", "setup server"): "tests/e2e/diagnosis/test_self_reports.py",
    Advice("processes.setup_command", "setup join"): "tests/e2e/diagnosis/test_self_reports.py",
    Advice("processes.NEXT_START_FAILS", "snapshot save"): "tests/e2e/diagnosis/test_self_reports.py",
    Advice("cluster._REFUSAL_REMEDY", "snapshot restore"): "tests/e2e/servers/test_wrong_servers.py",
    Advice("cluster._REFUSAL_REMEDY", "operator raft take-hosts"): "tests/e2e/servers/test_wrong_servers.py",
    Advice("cluster._REFUSAL_REMEDY", "setup join"): "tests/e2e/servers/test_disaster_recovery.py",
    Advice("processes.PROXY_LOCKED_OUT", "setup join"): "tests/e2e/servers/test_disaster_recovery.py",
    Advice("cluster.TWO_LEADERS", "operator raft take-hosts"): "tests/e2e/servers/test_wrong_servers.py",
    Advice("cluster.AGENT_AWAITED", "setup join"): "tests/e2e/servers/test_disaster_recovery.py",
    Advice("cluster.AGENT_AWAITED", "join"): "tests/e2e/trust/test_agent_encrypt.py",
    Advice("cluster._EXPEL", "expel"): "tests/e2e/trust/test_setup.py",
    Advice("cluster.NODE_EXPELLED", "setup join"): "tests/e2e/trust/test_setup.py",
    Advice("cluster.SERVER_NOT_VOTING", "operator autopilot health"): "tests/e2e/servers/test_raft_operators.py",
}
"""Commands that need another kind of cluster, with the file that runs them."""


REPAIRS = {Advice(case.function, case.command) for case in test_advice.REPAIRS}
REPAIRS |= test_advice_cluster.REPAIRS | test_federation_status.REPAIRS | test_cross_cluster_traffic.REPAIRS
REPAIRS |= test_peering.REPAIRS


def untested(advice: set[Advice]) -> set[Advice]:
    """A command that changes something needs a test for each function that names it; any other needs one test."""
    inspections = {case.command for case in test_advice.INSPECTIONS} | test_advice_cluster.INSPECTIONS
    inspections |= test_federation_status.INSPECTIONS | test_cross_cluster_traffic.INSPECTIONS
    return {item for item in advice - REPAIRS - IN_OTHER_FILES.keys() if item.command not in inspections}


def test_every_advised_command_has_a_test() -> None:
    assert not untested(advice_in_source()), "add a case to tests/e2e/diagnosis/test_advice.py"
    for advice, path in IN_OTHER_FILES.items():
        text = (ROOT / path).read_text()
        arguments = ", ".join(f'"{word}"' for word in advice.command.split())
        assert arguments in text or f'shell(f"lictor {advice.command} ' in text


def test_every_repair_belongs_to_a_remedy_that_exists() -> None:
    assert advice_in_source() >= REPAIRS


def test_only_the_next_step_advises_to_run_why() -> None:
    """``lictor why`` omits that part of a remedy."""
    assert not [code.id for code in all_codes() if "lictor why" in " ".join((code.remedy, *code.cases.values()))]


def test_a_new_remedy_is_noticed() -> None:
    source = 'def remedy(a):\n    """For lictor kv get."""\n    return f"to allow it: lictor intentions create {a} b"'
    assert untested(set(advice_in(ast.parse(source), "new"))) == {Advice("new.remedy", "intentions create")}


def test_advised_commands_quote_their_arguments() -> None:
    paths = [path for pattern in SOURCES for path in ROOT.glob(pattern)]
    unquoted = [f"{path}: {value}" for path in paths for value in unquoted_in(ast.parse(path.read_text()))]
    assert not unquoted, "use !q or shlex.quote: names may contain characters that a shell interprets"


def test_an_unquoted_argument_is_noticed() -> None:
    source = 'f"on {node}: lictor why {shlex.quote(a)} {b}; then check {c}"'
    assert list(unquoted_in(ast.parse(source))) == ["b"]
    assert list(unquoted_in(ast.parse('"on {node}: lictor why {a!q} {b}; then check {c}"'))) == ["b"]
