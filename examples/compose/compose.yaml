# Two unmodified containers that call each other through the mesh. They have no network of their own: a sidecar on the
# host attaches to each. See docs/tasks/transparent-proxy.md#containers.
#
#     podman compose up -d        # or: docker compose up -d, with the sidecars run as root
#     lictor services register -name api -id api-1 -port 8080
#     lictor services register -name web -id web-1
#     lictor intentions create web api
#     lictor connect -service-id api-1 -container api-1 &
#     lictor connect -service-id web-1 -container web-1 &
#     podman compose logs -f web
services:
  api:
    image: docker.io/library/busybox
    container_name: api-1
    network_mode: none
    restart: unless-stopped
    command: ["sh", "-c", "echo 'Hello from api' > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
  web:
    image: docker.io/library/busybox
    container_name: web-1
    network_mode: none
    restart: unless-stopped
    # Calls fail until the sidecar has attached, so an app must retry at startup.
    command: ["sh", "-c", "while true; do wget -qO- http://api.service.consul/; sleep 2; done"]
