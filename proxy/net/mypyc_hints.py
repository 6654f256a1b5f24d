"""Stand-ins for mypyc's decorators, so that mypyc is not required at run time.

An interpreted subclass of a compiled class may override methods, but not class attributes: compiled code reads those
of its own class.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr as mypyc_attr
else:

    def mypyc_attr(**_: Any) -> Callable[[type], type]:
        """``allow_interpreted_subclasses``: classes that are not compiled may inherit from this one."""
        return lambda decorated: decorated
