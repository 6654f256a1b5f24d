"""The data plane: sidecars, ingress gateways and terminating gateways.

A sidecar runs next to one service instance. It accepts plaintext connections from the app on its local listeners and
mTLS connections on its mesh listener. Every proxy is driven by one configuration stream.
"""
