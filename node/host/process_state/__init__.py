"""The state of Lictor's own processes on this host.

A process is named after its systemd unit, also if it has none. It records each of its runs (`records`). `unit_states`
reads what systemd knows, and `survey` combines both into a `status.ProcessStatus`.
"""
