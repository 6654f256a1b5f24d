"""Access logs, metrics, traces, the audit log and the history."""
