"""The code for a proxy that has not applied what is stored."""

from node.observability.diagnosis.findings import DEGRADED, Code

PROXY_BEHIND = Code(
    "proxy-behind",
    "sidecar",
    DEGRADED,
    "the current intentions or revocations are not {enforced} by {proxies} on {node}, so denied calls may pass: "
    "{reason}",
    "on {node}: repair the agent or the proxy, or stop the proxy to end its calls. Then: lictor intentions confirm",
)
