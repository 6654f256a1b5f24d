"""Pins the names and layouts that are stored on disk or sent to other processes.

`formats` lists what is stored or sent, and `schema` describes and compares it. ``tests/gate/test_wire_schema.py``
checks the code against the record in ``tests/data/wire-schema.json``. Compatible additions pass as they are.
``python -m tests.support.wire`` adds them to the record; run it before each release.
"""
