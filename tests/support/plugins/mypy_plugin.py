"""A mypy plugin that rejects an unknown key in ``row.get("Key")`` of a TypedDict, as mypy does in ``row["Key"]``.

Without it, a command would keep reading an optional field after it was renamed, and always find it absent.
"""

from collections.abc import Callable

from mypy.plugin import MethodContext, Plugin
from mypy.plugins.default import typed_dict_get_callback
from mypy.typeops import try_getting_str_literals
from mypy.types import Type, TypedDictType


def _checked_get(call: MethodContext) -> Type:
    if isinstance(call.type, TypedDictType) and call.args and call.args[0]:
        for key in try_getting_str_literals(call.args[0][0], call.arg_types[0][0]) or ():
            if key not in call.type.items:
                call.api.msg.typeddict_key_not_found(call.type, key, call.context)
    return typed_dict_get_callback(call)


class _KnownKeys(Plugin):
    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return _checked_get if fullname == "typing.Mapping.get" else None


def plugin(version: str) -> type[Plugin]:
    """The entry point that mypy calls."""
    return _KnownKeys
