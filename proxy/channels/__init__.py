"""Channels (byte pipes) on sockets: connections to apps, to clients, and TLS connections to other proxies."""
