"""Reads the Markdown pages, and finds their code blocks and commands."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "examples" / "docs"
_FOLDERS = ("examples", "tests", "topologies", "zpala")
_FILES = sorted([*ROOT.glob("*.md"), *(path for folder in _FOLDERS for path in (ROOT / folder).rglob("*.md"))])
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.DOTALL | re.MULTILINE)

# All pages by their path in the repository, and the manual's pages by their path in its folder.
PAGES = {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in _FILES}
MANUAL = {
    name.removeprefix("examples/docs/"): text for name, text in PAGES.items() if name.startswith("examples/docs/")
}


def anchors(page: str) -> set[str]:
    """The names by which the code host links to headings."""
    headings = re.findall(r"^#+ (.+)$", re.sub(r"^```.*?^```", "", page, flags=re.DOTALL | re.MULTILINE), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def blocks(page: str, language: str = "") -> list[str]:
    """Returns the page's code blocks in ``language``. Blocks of commands have no language."""
    return [text for block_language, text in _BLOCK.findall(page) if block_language == language]


def block_commands(page: str) -> list[str]:
    """Returns the command lines in the page's blocks, without comments."""
    return _only_commands([line.removeprefix("$ ") for block in blocks(page) for line in block.splitlines()])


def commands(page: str) -> list[str]:
    """Returns the command lines in the page's blocks and in its running text. Quoted messages are not commands."""
    text = re.sub(r"^> .*$", "", _BLOCK.sub("", page), flags=re.MULTILINE)
    spans = [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", text)]
    return block_commands(page) + _only_commands(spans)


def _only_commands(lines: list[str]) -> list[str]:
    own_lines = [line for line in lines if re.match(r"(zpala|make|python -m) ", line)]
    return [re.split(r"  #| \| ", line)[0].strip() for line in own_lines]  # without a comment or the rest of a pipeline
