"""Mutation testing of the pure cores: ``python -m tests.mutation --help``."""
