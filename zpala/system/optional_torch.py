"""Lets a worker process run without PyTorch, whose import takes seconds and hundreds of MB, until the user needs it."""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import FunctionType, ModuleType
from typing import Any

# These packages refer to PyTorch even if the user's code doesn't. PyTorch itself patches the standard library.
_OWN_PACKAGES = {
    *sys.stdlib_module_names,
    *("zpala", "safetensors", "torch", "torchgen", "functorch", "triton", "_remote_module_non_scriptable"),
}


class _DeferredImport:
    """An import hook that gives PyTorch the process's latest seed as soon as the user's code has imported it."""

    def __init__(self) -> None:
        self.is_active = False
        self.seed: int | None = None
        self._is_searching = False

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != "torch" or self._is_searching:
            return None
        self._is_searching = True  # The search below asks this hook, too.
        try:
            spec: Any = find_spec(name)
        finally:
            self._is_searching = False
        execute = spec.loader.exec_module

        def execute_and_seed(torch: ModuleType) -> None:
            execute(torch)
            if self.seed is not None:
                torch.manual_seed(self.seed)

        spec.loader.exec_module = execute_and_seed
        return spec  # type: ignore[no-any-return]


_deferred = _DeferredImport()


def defer_torch() -> None:
    """Leaves the import of PyTorch in this process to the user's code."""
    _deferred.is_active = True
    sys.meta_path.insert(0, _deferred)


def torch_unless_deferred() -> ModuleType | None:
    """Imports and returns PyTorch. After ``defer_torch``, it returns None until other code has imported it."""
    if _deferred.is_active and "torch" not in sys.modules:
        return None
    import torch

    return torch


def seed_torch(seed: int, *, cpu_only: bool = False) -> None:
    """Seeds PyTorch's global generators, now or after a deferred import."""
    if (torch := torch_unless_deferred()) is None:
        _deferred.seed = seed
    elif cpu_only:
        torch.default_generator.manual_seed(seed)
    else:
        torch.manual_seed(seed)


def user_code_imports_torch() -> bool:
    """Returns whether a loaded module of the user or of a library has imported PyTorch at its top level."""
    return any(
        _is_part_of_torch(value)
        for name, module in sys.modules.copy().items()
        if name.partition(".")[0] not in _OWN_PACKAGES and type(module) is ModuleType
        for value in vars(module).copy().values()
    )


def _is_part_of_torch(value: object) -> bool:
    """Checks only ``type(value)`` at first, because a lazy proxy may load its target when an attribute is read."""
    name = None
    if type(value) is ModuleType:
        name = vars(value).get("__name__")
    elif issubclass(type(value), type | FunctionType):
        name = getattr(value, "__module__", None)
    return isinstance(name, str) and name.partition(".")[0] == "torch"
