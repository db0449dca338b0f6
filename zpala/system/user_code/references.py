"""Parses the strings by which settings refer to code.

| string                          | place      | attribute        | arguments  |
|---------------------------------|------------|------------------|------------|
| ``path/to/file.py:Mine(3)``     | the file   | ``Mine``         | ``(3)``    |
| ``package.module:make``         | the module | ``make``         |            |
| ``object:schedule_<16 digits>`` | ``object`` | ``schedule_...`` |            |
| ``ClipReward(0, 1)``            |            | ``ClipReward``   | ``(0, 1)`` |

The third form names a stored object; see ``pickled_objects.py``.
"""

import ast
import os
import re
from dataclasses import dataclass
from typing import Any

_STORED_NAME = re.compile(r"object:(\w+)_[0-9a-f]{16}")
# The first bracket doesn't always begin the arguments: a folder may be called "project (copy)".
_CALL = re.compile(r"((?:[^'\"]*?\.py:|(?:.*?:)??)\s*\w+)\s*(\(.*\))", re.DOTALL)


@dataclass(frozen=True, slots=True)
class CodeReference:
    """A parsed reference to code, ``place:attribute(arguments)``, where ``place`` is usually a file or a module.

    The place and the arguments are optional.
    """

    place: str
    attribute: str
    arguments: str = ""  # with their brackets

    @classmethod
    def parse(cls, text: str) -> CodeReference:
        """Splits ``text`` into place, attribute and call arguments. Never fails; ``literals`` checks the arguments."""
        call = _CALL.fullmatch(text.strip())
        name, arguments = call.groups() if call else (text.strip(), "")
        place, _, attribute = name.rpartition(":")
        return cls(place, attribute, arguments)

    @property
    def name(self) -> str:
        """The reference without its call arguments, such as ``file.py:Maze``."""
        return f"{self.place}:{self.attribute}" if self.place else self.attribute

    @property
    def is_file(self) -> bool:
        return self.place.endswith(".py")

    @property
    def is_stored(self) -> bool:
        """Whether the reference names a pickled user object, such as a lambda, instead of importable code."""
        return _STORED_NAME.fullmatch(self.name) is not None

    @property
    def label(self) -> str:
        """The short name for messages, without a file's folder or a pickled object's hash suffix."""
        if stored := _STORED_NAME.fullmatch(self.name):
            return stored[1]
        return f"{os.path.basename(self.place)}:{self.attribute}" if self.is_file else self.name

    def literals(self) -> tuple[list[Any], dict[str, Any]]:
        """Parses the positional and keyword arguments, as in ``Maze(3, size=5)``. Non-literals raise ValueError."""
        try:
            call = ast.parse(f"f{self.arguments or '()'}", mode="eval").body
            if (
                "(" in self.attribute
                or not isinstance(call, ast.Call)
                or not isinstance(call.func, ast.Name)
                or any(keyword.arg is None for keyword in call.keywords)
            ):
                raise ValueError("it is not one call")
            args = [ast.literal_eval(value) for value in call.args]
            return args, {str(entry.arg): ast.literal_eval(entry.value) for entry in call.keywords}
        except SyntaxError, ValueError:
            raise ValueError(
                f"can't read {self.name + self.arguments!r}: "
                "write Name or Name(key=value), with numbers, quoted strings, lists, True or None"
            ) from None


def comparable_name(text: str) -> str:
    """Makes a code reference equal on all machines, by removing the file's folder or the pickle's hash."""
    reference = CodeReference.parse(text)
    if reference.is_stored:
        return reference.name[:-8] + reference.arguments
    return reference.label + reference.arguments if reference.is_file else text
