"""The base class of all settings.

Each folder declares its settings in a subclass, and ``zpala.config`` combines them.
"""

import re
from contextlib import suppress
from decimal import Decimal
from typing import Any

from pydantic import (
    BaseModel,
    ConfigDict,
    ValidationError,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    field_validator,
)
from pydantic_core import PydanticCustomError

_TYPE_NAMES: dict[type, str] = {bool: "boolean", int: "integer", float: "number"}
_INTEGER_MAX = 2**63 - 1  # TOML and the messages between nodes have 64 bits.
_COUNT = re.compile(r"([0-9][0-9_]*(?:\.[0-9]+)?) ?(?:([kKMGB])|[eE]\+?([0-9]{1,2}))")
_EXPONENTS = {"k": 3, "K": 3, "M": 6, "G": 9, "B": 9}


def as_integer(value: object) -> int | None:
    """Returns the integer that a float such as 2.5e6, or a string such as "2.5M" or "1e6", stands for, or None."""
    if isinstance(value, float):
        return int(value) if value.is_integer() else None
    if isinstance(value, str) and (match := _COUNT.fullmatch(value)):
        digits, suffix, exponent = match.groups()
        number = Decimal(f"{digits}e{exponent or _EXPONENTS[suffix]}")
        return int(number) if number == int(number) else None
    return None


class Section(BaseModel):
    """An immutable group of settings, which rejects unknown names and wrong types.

    Lists become tuples and strings become paths where a field needs them, because TOML has neither
    tuples nor paths.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False, validate_default=True)

    @field_validator("*", mode="wrap")
    @classmethod
    def _check_type(cls, value: object, convert: ValidatorFunctionWrapHandler, info: ValidationInfo) -> object:
        """Rejects conversions that pydantic would allow, such as "5" to 5, but lets an integer be 1e6 or "2.5M"."""
        has_own_unit = isinstance(value, str) and str(info.field_name).endswith("_mb")  # "2G" would be 2e9 MB.
        if not has_own_unit and (integer := as_integer(value)) is not None and _needs_integer(value, integer, convert):
            value = integer
        converted = convert(value)
        _check_numbers(value, converted)
        return converted

    @classmethod
    def __pydantic_init_subclass__(cls, **kwargs: Any) -> None:
        """Lets a subclass change only the default of a field, by writing ``lr: float = 1e-3``.

        The field keeps its parent's type, limits and description. To change those too, use a
        ``Field`` with a description.
        """
        super().__pydantic_init_subclass__(**kwargs)
        changed = False
        for name, field in cls.model_fields.items():
            parents = [base for base in cls.__mro__[1:] if issubclass(base, Section)]
            inherited = next((parent.model_fields[name] for parent in parents if name in parent.model_fields), None)
            if inherited is not None and field.description is None:
                field.annotation = inherited.annotation
                field.metadata = list(inherited.metadata)
                field.description = inherited.description
                changed = True
        if changed:
            cls.model_rebuild(force=True)


def _needs_integer(value: object, integer: int, convert: ValidatorFunctionWrapHandler) -> bool:
    """Returns whether a field's validator ``convert`` takes integers, and doesn't keep ``value`` as it is."""
    with suppress(ValidationError):
        if type(convert(value)) is not int:
            return False
    try:
        return type(convert(integer)) is int
    except ValidationError as error:
        # The error should name the limit that "1M" exceeds.
        kinds = [details["type"] for details in error.errors()]
        return isinstance(value, str) and any(kind.startswith(("greater_than", "less_than")) for kind in kinds)


def _check_numbers(value: object, converted: object) -> None:
    """Raises an error if pydantic has turned ``value`` into a number or boolean of another type."""
    if isinstance(converted, tuple | list) and isinstance(value, tuple | list):
        for pair in zip(value, converted, strict=False):
            _check_numbers(*pair)
    if type(converted) is int and abs(converted) > _INTEGER_MAX:
        raise PydanticCustomError("less_than", "Input should be less than 2^63")
    is_widened = type(value) is int and type(converted) is float
    if type(converted) in _TYPE_NAMES and type(value) is not type(converted) and not is_widened:
        name = _TYPE_NAMES[type(converted)]
        raise PydanticCustomError("type", "Input should be a valid {name}", {"name": name})
