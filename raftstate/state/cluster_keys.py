"""The state of the key ring: its table, its command, and what a snapshot restore keeps of it."""

from msgspec.structs import replace

from raftstate.model.rows.cluster_keys import DONE, MESH_CA, NODE_CA_KEY, KeyState
from raftstate.state.certificate_authority import active_root
from raftstate.state.commands import SetKeyState
from raftstate.state.levels import rules_of
from raftstate.state.step import Step, cas_matches
from raftstate.state.store import Store
from raftstate.state.table import Table


class KeyStates(Table[str, KeyState]):
    """The state of the key ring: one row or none."""

    name, row_type, keyed_by, since_level = "cluster-keys", KeyState, "", 3


NO_STATE = KeyState("")


def key_state(store: Store) -> KeyState:
    """Return the row, or `NO_STATE`."""
    return store.of(KeyStates).rows.get("", NO_STATE)


def put(step: Step, command: SetKeyState) -> bool:
    """Write the row."""
    table = step.store.of(KeyStates)
    if not cas_matches(command.cas_index, table.rows.get("")):
        return False
    step.put(table, command.state)
    return True


def keep_keys(restored: Store, replaced: Store, index: int) -> None:
    """Carry the keys in use over into a backup that replaces the state at ``index``.

    A restore must not activate a replaced key, trust a replaced node CA, or let ``encrypt`` admit servers again. The
    backup's row applies only in a cluster that has none, such as a rebuilt one.
    """
    state, saved = key_state(replaced), key_state(restored)
    if state is not NO_STATE or rules_of(replaced).restore_keeps_node_ca:
        _keep_node_ca(restored, replaced)
    if state is NO_STATE:
        return
    if not state.recovery_key:
        state = replace(state, recovery_key=saved.recovery_key)
    if not state.secure_step and state.active == saved.active:  # a cluster that was rebuilt with the backup's keys
        state = replace(
            state, secure_step=saved.secure_step, replaces=saved.replaces, exposed_index=saved.exposed_index
        )
    elif state.secure_step in (MESH_CA, DONE) and saved.secure_step != DONE and (root := active_root(restored)):
        state = replace(state, secure_step=MESH_CA, replaces=(root.id,))  # `encrypt` may open this root's key
    restored.of(KeyStates).put("", replace(state, modify_index=index))
    restored.undo_log.clear()


def _keep_node_ca(restored: Store, replaced: Store) -> None:
    if (node_ca := replaced.kv.rows.get(NODE_CA_KEY)) is not None:
        restored.kv.put(NODE_CA_KEY, node_ca)
        restored.kv_tombstones.remove(NODE_CA_KEY)
    restored.undo_log.clear()
