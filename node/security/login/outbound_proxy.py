"""The proxy variables for a node's requests to identity providers, ACME servers and Vault."""

import os
from collections.abc import Iterable

from proxy.http_client.environment import variable


def proxy_variables(mesh_domains: Iterable[str]) -> dict[str, str]:
    """Return the variables to follow, which exempt the mesh's DNS domains."""
    no_proxy = ",".join((variable(os.environ, "NO_PROXY"), *mesh_domains))
    return {"HTTPS_PROXY": variable(os.environ, "HTTPS_PROXY"), "NO_PROXY": no_proxy}
