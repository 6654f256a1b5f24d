"""A cluster on one machine: one process per node, with all data, logs and pid files under one directory.

DIR/cluster.toml    configuration: generated once, then free to edit
DIR/nodes.json      the nodes that it has started, even if the file has lost them
DIR/tls/            node certificates
DIR/data/NODE/      a node's journal, snapshots, registrations
DIR/logs/NODE.log   its output
DIR/run/NODE.pid    its pid and start time
DIR/run/last-config the configuration as of the last start

A cluster that is started from the user's own file has ``DIR/cluster.json`` instead, which names that file and records
how the cluster differs from it. Its services and gateways have logs and pid files like the nodes.
"""
