"""Configuration entries as users write them."""

HCL = """
# Consul's spelling of keys, or this
Intentions { source = "web" destination = "api" action = "allow" }
Intentions {
  Source = "web"
  Destination = "db:db-1"
  Permissions { Action = "allow" HTTP { PathPrefix = "/a" Methods = ["GET"] } }
}
ConfigEntries { Kind = "service-defaults" Name = "api" Protocol = "http" }
Policies {
  Name = "readers"
  Rules = <<EOT
key_prefix "" { policy = "read" }
EOT
}
Roles { Name = "dev" Policies = ["readers"] }
KV { "app/timeout" = "12:30" "app/bytes" = { Base64 = "/w==" Flags = 18446744073709551615 } }
"""
