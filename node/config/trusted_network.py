"""The switch for deployments that trust their network, as Consul does without keys.

It is an environment variable, so that the configuration files stay valid for Consul.
"""

import os

VARIABLE = "LICTOR_TRUST_NETWORK"
ADVICE = f"if you trust every host on the network, set {VARIABLE}=1"
"""Follows the safe alternative in every message about something that the switch allows."""
WARNING = (
    f"{VARIABLE} is set: hosts may join without a secret, bootstrap ACLs, and use plaintext xDS. Set `encrypt` or "
    "TLS certificates, and unset it"
)


def trusts_network() -> bool:
    """Whether this process was started with the switch."""
    return os.environ.get(VARIABLE, "").lower() in ("1", "true")
