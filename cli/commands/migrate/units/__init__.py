"""The migration of hosts on which systemd runs Consul, to the package's units. See docs/design/migration.md."""
