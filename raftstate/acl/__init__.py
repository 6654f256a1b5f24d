"""Consul's ACL policy language: parsing rules and evaluating them. Pure."""

from raftstate.acl.authorizer import ALLOW_ALL, DENY_ALL, Authorizer, RuleCompiler, compile_rules
from raftstate.acl.rules import DENY, LIST, READ, WRITE, BadRules, Rule, parse_rules
from raftstate.acl.templates import TEMPLATES, BadTemplate, node_rules, rules_of, service_rules

__all__ = [
    "ALLOW_ALL",
    "DENY",
    "DENY_ALL",
    "LIST",
    "READ",
    "TEMPLATES",
    "WRITE",
    "Authorizer",
    "BadRules",
    "BadTemplate",
    "Rule",
    "RuleCompiler",
    "compile_rules",
    "node_rules",
    "parse_rules",
    "rules_of",
    "service_rules",
]
