"""Entries and intentions that require a JWT."""

SIDECAR = "echo-server-1-sidecar-proxy"
JWT = {"Providers": [{"Name": "okta"}]}
ENTRY = {"Kind": "jwt-provider", "Name": "okta"}
INTENTIONS = {
    "Kind": "service-intentions",
    "Name": "echo-server",
    "Sources": [{"Name": "echo-client", "Action": "allow"}],
    "JWT": JWT,
}
