"""The local agent of a node: services and checks registered on this host, anti-entropy with the catalog, and the
configuration streams of sidecars, whose content comes from `node.agent.proxy_config`."""
