"""The machine that a node runs on. It knows nothing of the cluster.

- Files: `directory` names those in the data directory, `files` writes them durably, and `users` acts as their owner.
  Commands take turns with `directory_lock`.
- Services: `units` and `systemctl` start and stop the package's units; `service_manager` and `reload` are a running
  process's side. `process_state` knows which processes have crashed or cannot start.
- The network: `addresses`, `free_ports`, `listeners` and `accepting`. Logs: `logs` and `log_files`.

It may import no other group.
"""
