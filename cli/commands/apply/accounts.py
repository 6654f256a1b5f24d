"""Translates the Kubernetes service accounts in files, so that their rows compare equal to the stored ones."""

from functools import cached_property

import msgspec

from cli.api.client import Api
from cli.errors import CliError
from raftstate.model.rows.kubernetes import KubernetesCluster, resolve_account
from raftstate.model.values.pod_identity import own_identity


class Accounts:
    """Reads the clusters once, when a file first names an account."""

    def __init__(self, api: Api) -> None:
        self._api = api

    @cached_property
    def _clusters(self) -> list[KubernetesCluster]:
        rows = self._api.kubernetes.clusters().find(absent=(400, 404, 501))  # as Consul responds
        return msgspec.convert(rows or [], list[KubernetesCluster])

    def identity_of(self, reference: str) -> str:
        """Apply `resolve_account`. Raises UserFacingError."""
        if own_identity(reference) == reference:
            return reference
        if reference.startswith("default/") and self._clusters:  # the agent rejects it if it is ambiguous
            self._api.intentions.exact(reference, "*").find()
        try:
            return resolve_account(self._clusters, reference)
        except ValueError as error:
            raise CliError(str(error)) from None
