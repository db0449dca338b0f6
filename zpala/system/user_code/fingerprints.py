"""Normalises objects for hashing, so that equal code has the same fingerprint in every program.

A plain pickle would not do: its bytes also depend on the names of files and notebook cells, on line
numbers, on the order of sets, and on addresses in memory.
"""

import sys
from types import CodeType
from typing import Any

# These attributes of modules and classes hold source locations or memory addresses. Pydantic
# derives its attributes from the fields, which remain in the fingerprint.
_INCIDENTAL = {
    "__file__",
    "__firstlineno__",
    "__pydantic_core_schema__",
    "__pydantic_decorators__",
    "__pydantic_parent_namespace__",
    "__pydantic_serializer__",
    "__pydantic_setattr_handlers__",
    "__pydantic_validator__",
    "__signature__",
    "__slotnames__",
}


def fingerprint_value(value: Any) -> Any:
    """Returns a form of ``value`` that hashes equally in every process, or None to pickle ``value`` as usual."""
    if isinstance(value, str):  # pickle memoises strings, so its output depends on their identity
        return value.encode(errors="surrogatepass")
    if isinstance(value, CodeType):
        return [value.co_code, value.co_consts, value.co_names, value.co_varnames, value.co_freevars]
    if isinstance(value, set | frozenset):
        return sorted(value, key=repr)
    if isinstance(value, dict) and not _INCIDENTAL.isdisjoint(value):
        return {key: entry for key, entry in value.items() if key not in _INCIDENTAL}
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor):
        return value.detach().to_dense().tolist()
    return None
