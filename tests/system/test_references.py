"""The strings by which settings refer to code."""

import pytest

from zpala.system.user_code.references import CodeReference


@pytest.mark.parametrize(
    "parts",
    [
        ("project (copy)/env.py", "Mine", "(3)"),
        ("project (copy)/env.py", "Mine", ""),
        ("/home/kim/env.py", "Mine", "(other='b.py:Other(1)')"),
        ("package.module", "Mine", "(other='b.py:Other(1)')"),
        ("", "Mine", "(other='b.py:Other(1)')"),
    ],
)
def test_brackets_and_colons_in_folders_and_arguments_do_not_split_a_name(parts: tuple[str, str, str]) -> None:
    place, attribute, arguments = parts
    assert CodeReference.parse(f"{place}:{attribute}{arguments}".removeprefix(":")) == CodeReference(*parts)
