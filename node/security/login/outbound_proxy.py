"""Whether a node's requests to identity providers, ACME servers and Vault follow its proxy variables."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable

from proxy.http_client.environment import variable
from raftstate.model.rows.new_defaults import PROXY_FROM_ENVIRONMENT


def has_proxy() -> bool:
    """Whether this process was given a proxy."""
    return bool(variable(os.environ, "HTTPS_PROXY"))


def proxy_variables(new_defaults: Collection[str], mesh_domains: Iterable[str]) -> dict[str, str]:
    """Return the variables to follow, which exempt the mesh's DNS domains; none unless the cluster has opted in."""
    if PROXY_FROM_ENVIRONMENT.name not in new_defaults:
        return {}
    no_proxy = ",".join((variable(os.environ, "NO_PROXY"), *mesh_domains))
    return {"HTTPS_PROXY": variable(os.environ, "HTTPS_PROXY"), "NO_PROXY": no_proxy}
