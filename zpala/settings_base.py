"""The base class of all settings.

Each folder declares its settings in a subclass, and ``zpala.config`` combines them.
"""

from typing import Any

from pydantic import BaseModel, ConfigDict, ValidatorFunctionWrapHandler, field_validator
from pydantic_core import PydanticCustomError

_TYPE_NAMES: dict[type, str] = {bool: "boolean", int: "integer", float: "number"}


class Section(BaseModel):
    """An immutable group of settings, which rejects unknown names and wrong types.

    Lists become tuples and strings become paths where a field needs them, because TOML has neither
    tuples nor paths.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False, validate_default=True)

    @field_validator("*", mode="wrap")
    @classmethod
    def _check_type(cls, value: object, convert: ValidatorFunctionWrapHandler) -> object:
        """Rejects conversions that pydantic would allow, such as "5" to 5, or true to 1."""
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


def _check_numbers(value: object, converted: object) -> None:
    """Raises an error if pydantic has turned ``value`` into a number or boolean of another type."""
    if isinstance(converted, tuple | list) and isinstance(value, tuple | list):
        for pair in zip(value, converted, strict=False):
            _check_numbers(*pair)
    is_widened = type(value) is int and type(converted) is float
    if type(converted) in _TYPE_NAMES and type(value) is not type(converted) and not is_widened:
        name = _TYPE_NAMES[type(converted)]
        raise PydanticCustomError("type", "Input should be a valid {name}", {"name": name})
