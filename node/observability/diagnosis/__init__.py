"""The diagnosis behind ``lictor status``, ``lictor why``, the web UI and the alerts.

`collector` gathers `evidence`, the pure `rules` turn it into `findings` with codes from the `catalog`, and `engine`
removes the symptoms. See ``docs/design/diagnostics.md``.
"""
