"""Generates the manual's reference from the declarations: ``python -m cli.reference`` writes the `pages`.

Nothing imports it.
"""
