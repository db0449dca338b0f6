"""Strings such as ``path/to/file.py:Class(1)`` are split into their parts."""

import pytest

from zpala.system.user_code.references import CodeReference


@pytest.mark.parametrize(
    ("text", "parts", "label"),
    [
        ("ALE/Pong-v5", ("", "ALE/Pong-v5", ""), "ALE/Pong-v5"),
        ("ClipReward (0, 1) ", ("", "ClipReward", "(0, 1)"), "ClipReward"),
        ("pack.envs:Maze-v0", ("pack.envs", "Maze-v0", ""), "pack.envs:Maze-v0"),
        ("a/b.py:Mine('c/d.py:e(1)')", ("a/b.py", "Mine", "('c/d.py:e(1)')"), "b.py:Mine"),
        ("/old (2)/12:00/b.py:make", ("/old (2)/12:00/b.py", "make", ""), "b.py:make"),
        ("/old (2)/b.py:Mine(1)", ("/old (2)/b.py", "Mine", "(1)"), "b.py:Mine"),
        ("object:decay_0123456789abcdef", ("object", "decay_0123456789abcdef", ""), "decay"),
    ],
)
def test_the_parts_and_the_label(text: str, parts: tuple[str, str, str], label: str) -> None:
    reference = CodeReference.parse(text)
    assert reference == CodeReference(*parts)
    assert reference.label == label


def test_arguments_are_literals() -> None:
    assert CodeReference.parse("b.py:Mine(4, sizes=[1, 2])").literals() == ([4], {"sizes": [1, 2]})
    assert CodeReference.parse("b.py:Mine").literals() == ([], {})


@pytest.mark.parametrize("text", ["Mine(open('x'))", "Mine(1)(2)", "Mine(**{})", "Mine(1", "Mine(1) + 2"])
def test_other_arguments_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="can't read"):
        CodeReference.parse(text).literals()
