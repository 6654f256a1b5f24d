"""The state of Lictor's own processes on this host.

A process is named after its systemd unit, also if it has none. It records each of its runs (`records`). `unit_states`
reads what systemd knows, and `survey` combines both into a `status.ProcessStatus`.

Each run locks a small file, and appends its readiness and its fatal error to it. A file works even when the agent or
the token is the cause of the failure. A file that is no longer locked reveals ``kill -9``. A clean exit deletes the
records, and a reboot voids them. Envoy records nothing. Where the records are depends on what started the process:

- The package's units use ``/run/lictor-processes``, and add systemd's reason for the last exit.
- ``lictor setup`` without systemd uses ``run/lictor-processes`` in the data directory.
- Anything else uses ``lictor-processes`` in the node's directory. An agent starts to record there once its
  configuration has loaded. A proxy does so once its agent has responded, if they share a user and a file system.

The agent reads the records and asks systemd once a minute, when a proxy comes or goes, and every few seconds while
someone watches. It asks systemd through D-Bus. Without D-Bus, only the records count.

A process that runs but cannot work says why with a `status.Condition`. If that may keep it from responding, as a lack
of descriptors does, it also writes the condition to its record.

A record is private to its user, and a unit shares it with the group ``lictor``. Tokens that may read the node and the
service see the errors, in which UUIDs and keys are hidden.
"""
