"""The replacement of leaked mesh roots. The leader drives its steps; see `node.server.mesh_ca.root_rotation`."""

from msgspec.structs import replace

from raftstate.model.rows.certificates import DROPPING, RENEWING, REPLACED, RootLeak
from raftstate.state.certificate_authority import ROOTS_MAX, add_ca_root, retire_ca_root, roots, trust_domain_of
from raftstate.state.commands import AdvanceRootLeak, ReplaceLeakedRoots, RetireCARoot
from raftstate.state.result import ReadResult
from raftstate.state.setting_tables import ExternalCas
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Table, copy_rows, in_order

ROOT_LEAK = ("root-leak",)


class RootLeaks(Table[str, RootLeak]):
    """By trust domain, because a cluster can restore a backup of another one, and then its own again."""

    name, row_type, keyed_by, since_level = "root-leak", RootLeak, "trust_domain", 11


def root_leak(store: Store) -> RootLeak | None:
    """Return the latest replacement, finished or not."""
    return store.of(RootLeaks).rows.get(trust_domain_of(store))


def replace_roots(step: Step, command: ReplaceLeakedRoots) -> bool:
    """Start a replacement. If one is in progress, its new root counts as leaked too."""
    leaked = roots(step.store).value.roots
    if len(leaked) >= ROOTS_MAX:
        retire_ca_root(step, RetireCARoot(leaked[-1].id))
    add_ca_root(step, replace(command.new_root, make_active=True))
    number = 1 if (previous := root_leak(step.store)) is None else previous.number + 1
    root_ids = tuple(root.id for root in leaked if root.id != command.new_root.root.id)
    leak = RootLeak(number, root_ids, is_forced=command.is_forced, trust_domain=trust_domain_of(step.store))
    step.put(step.store.of(RootLeaks), leak, ROOT_LEAK)
    return True


def advance(step: Step, command: AdvanceRootLeak) -> bool:
    """Take the next step."""
    leak = root_leak(step.store)
    if leak is None or leak.modify_index != command.cas_index:
        return False
    for root_id in leak.root_ids:
        retire_ca_root(step, RetireCARoot(root_id))
    next_step = DROPPING if leak.step == RENEWING else REPLACED
    step.put(step.store.of(RootLeaks), replace(leak, step=next_step), ROOT_LEAK)
    return True


def keep_replaced_roots(step: Step, replaced: Store) -> None:
    """Keep the current roots and their keys when a backup from before a leak is restored.

    All of that backup's roots count as leaked, also those that were retired earlier.
    """
    restored = step.store
    keeps_roots = trust_domain_of(restored) in ("", trust_domain_of(replaced)) and predates_leak(restored, replaced)
    leaks = restored.of(RootLeaks)
    for leak in in_order(replaced.of(RootLeaks).rows):
        saved = leaks.rows.get(leak.trust_domain)
        if saved is None or saved.number <= leak.number:
            leaks.put(leak.trust_domain, leak)
        step.touch(*ROOT_LEAK)
    if not keeps_roots:
        return
    if not trust_domain_of(restored):
        copy_rows(replaced.ca_config, restored.ca_config)
    copy_rows(replaced.ca_roots, restored.ca_roots)
    copy_rows(replaced.sealed_keys, restored.sealed_keys)
    copy_rows(replaced.of(ExternalCas), restored.of(ExternalCas))
    for key in ("ca-roots", "ca-keys", "ca-config"):
        step.touch(key)


def predates_leak(backup: Store, current: Store) -> bool:
    """Whether a backup was taken before roots were retired that the current state knows as leaked."""
    leak = current.of(RootLeaks).rows.get(trust_domain_of(backup) or trust_domain_of(current))
    if leak is None:
        return False
    if (saved := root_leak(backup)) is None:
        return True
    return saved.number <= leak.number and (saved.root_ids != leak.root_ids or saved.step == RENEWING)


def pending_step(store: Store) -> ReadResult:
    """The step of an unfinished replacement; empty if there is none."""
    leak = root_leak(store)
    return store.result("" if leak is None or leak.step == REPLACED else leak.step, ROOT_LEAK)
