"""The evaluator of intentions: who may call whom, for sidecar, API and command line alike.

A *policy* is the compiled intentions. A *decision* is its answer, with the intention and the reason for it. A
*request* is the part of an HTTP request that permissions see. Pure: no I/O, clock or randomness.
"""

from proxy.authz.intentions import Decision, Policy, compile_policy
from proxy.authz.jwt import Tokens
from proxy.authz.permission import check_permission
from proxy.authz.reasons import refusal_of
from proxy.authz.request import Request

__all__ = ["Decision", "Policy", "Request", "Tokens", "check_permission", "compile_policy", "refusal_of"]
