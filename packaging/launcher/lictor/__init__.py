"""Only for ``python -m lictor``. Lictor's Python interface is `pytest_lictor`."""
