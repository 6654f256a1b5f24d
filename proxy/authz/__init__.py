"""Evaluates intentions for the proxy, the API and the CLI. Pure: no I/O, clock or randomness.

A *policy* is a compiled set of intentions. A *decision* is its result, with the matching intention and the reason. A
*request* is the part of an HTTP request that permissions can match.
"""

from proxy.authz.intentions import Decision, Policy, compile_policy
from proxy.authz.jwt import JwtVerifier
from proxy.authz.permission import check_permission
from proxy.authz.reasons import refusal_of
from proxy.authz.request import Request

__all__ = ["Decision", "JwtVerifier", "Policy", "Request", "check_permission", "compile_policy", "refusal_of"]
