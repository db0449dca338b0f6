"""The base class of all settings. Each folder declares its own settings as a subclass, and ``zpala.config`` combines them."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel, ConfigDict, ValidatorFunctionWrapHandler, field_validator
from pydantic_core import PydanticCustomError


class Section(BaseModel):
    """Frozen settings. Unknown names and wrong types are errors; lists and texts become tuples and paths, because TOML has neither."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, allow_inf_nan=False, validate_default=True
    )

    @field_validator("*", mode="wrap")
    @classmethod
    def _check_type(cls, value: object, convert: ValidatorFunctionWrapHandler) -> object:
        """ "5" is not a number, and true is not 1."""
        found = convert(value)
        if _changes_number(value, found):
            raise PydanticCustomError("type", "wrong type")
        return found

    @classmethod
    def __pydantic_init_subclass__(cls, **kwargs: Any) -> None:
        """``lr: float = 1e-3`` in a subclass changes only the default; type, limits and description stay.

        To change them, too, use a ``Field`` with a description.
        """
        super().__pydantic_init_subclass__(**kwargs)
        changed = False
        for name, field in cls.model_fields.items():
            parents = [base for base in cls.__mro__[1:] if issubclass(base, Section)]
            inherited = next(
                (parent.model_fields[name] for parent in parents if name in parent.model_fields),
                None,
            )
            if inherited is not None and field.description is None:
                field.annotation, field.metadata, field.description = (
                    inherited.annotation,
                    list(inherited.metadata),
                    inherited.description,
                )
                changed = True
        if changed:
            cls.model_rebuild(force=True)


def _changes_number(value: object, found: object) -> bool:
    if isinstance(found, tuple | list) and isinstance(value, tuple | list):
        return any(map(_changes_number, value, found))
    return (
        isinstance(found, int | float)
        and type(found) is not type(value)
        and (type(value), type(found)) != (int, float)
    )
