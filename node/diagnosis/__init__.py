"""Compares what is declared with what is observed, for ``lictor status`` and ``lictor why``. Pure.

`report.diagnose` is the entry point. See ``docs/design/diagnostics.md``.
"""
