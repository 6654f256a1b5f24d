"""The replicated state of a Lictor cluster: the catalog, the keys, the ACLs and the mesh's configuration.

command        one requested change, such as "set this key" (:mod:`raftstate.state.commands`)
log            the sequence of commands, on which the servers agree by Raft (:mod:`raftstate.raft`)
index          a command's position in the log. Each row has the indexes of its creation and its last change
state machine  applies the commands in order. It is pure, so all servers reach the same state (:mod:`raftstate.state`)
journal        the log on a server's disk (:mod:`raftstate.storage`)
snapshot       the whole state at one index. It replaces the part of the log before that index
replica        one server's Raft core, journal and state machine, working together (:mod:`raftstate.replica`)
feature level  says which kinds of data every server can store, during an upgrade (:mod:`raftstate.model.levels`)

For example, three servers store ``color = blue``:

1. The leader's replica appends the command to its log, at index 42, and sends it to the others through `transport`.
2. Each server syncs it to its journal. Once two of them have, the command is *committed*.
3. Each state machine applies it. The key's row now has the index 42, and the queries that wait for the key return.

`model` has the types that all of Lictor shares. `entries` validates and compiles configuration entries, and `acl`
evaluates ACL rules. Nothing here imports another top-level package.
"""
