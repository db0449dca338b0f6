"""Writes run files, generates values of settings, and returns the errors of invalid ones."""

from pathlib import Path

import pytest
from hypothesis import strategies as st

from zpala.config.precedence import load_config
from zpala.errors import ConfigError


def error_of(path: Path | None = None, overrides: dict[str, object] | None = None) -> str:
    with pytest.raises(ConfigError) as caught:
        load_config(path, overrides or {})
    text = str(caught.value)
    assert "\n" not in text, "an error is one paragraph"
    return text


def write(directory: Path, text: str) -> Path:
    path = directory / "run.toml"
    path.write_text(text, encoding="utf-8")
    return path


def values(texts: st.SearchStrategy[str], others: st.SearchStrategy[object]) -> st.SearchStrategy[object]:
    """None, numbers and the like, and lists and tables of them."""
    single = (
        st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_subnormal=False) | texts | others
    )
    return st.recursive(
        single, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3), max_leaves=5
    )
