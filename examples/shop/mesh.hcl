# web and api speak HTTP, so the mesh can route each request. db stays plain TCP.
ConfigEntries { Kind = "service-defaults" Name = "web" Protocol = "http" }
ConfigEntries { Kind = "service-defaults" Name = "api" Protocol = "http" }

# The gateway listens on port 8080, and sends every request to web.
ConfigEntries {
  Kind      = "api-gateway"
  Name      = "edge"
  Listeners = [{ Name = "http", Port = 8080, Protocol = "http" }]
}
ConfigEntries {
  Kind    = "http-route"
  Name    = "shop"
  Parents = [{ Name = "edge" }]
  Rules   = [{ Services = [{ Name = "web" }] }]
}
