"""Reads the parameters of the user's functions and classes."""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Returns the signature, even if its annotations have names that only a type checker imports."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
