"""Which proxies must apply a configuration entry that decides about access. The CLI and the web UI wait for them."""

GATEWAYS = "gateways"
NAMED_SERVICE = "named-service"
"""The proxies of the service or gateway after which the entry is named."""
ALL_SERVICES = "all-services"

ENFORCERS: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(("api-gateway", "ingress-gateway", "http-route", "tcp-route"), (GATEWAYS,)),
    **dict.fromkeys(("service-intentions", "service-defaults", "terminating-gateway"), (NAMED_SERVICE,)),
    **dict.fromkeys(("proxy-defaults", "exported-services", "mesh"), (ALL_SERVICES,)),
    "jwt-provider": (GATEWAYS, ALL_SERVICES),
}
"""By kind. The other kinds do not decide about access."""
