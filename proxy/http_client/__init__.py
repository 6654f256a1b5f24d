"""The client for Lictor's own HTTP requests to other systems, such as Vault, an ACME CA or a cloud's API.

Proxied traffic and health checks do not use it. Requests to a Lictor agent use only `agent_messages`.
"""
