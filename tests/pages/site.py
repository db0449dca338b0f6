"""Copies the manual into a folder from which Zensical builds the web site: ``python -m tests.pages.site FOLDER``.

The pages link to examples and source files by relative paths, so that they also work as plain Markdown. The site gets a
page for each of these files. A link to a folder, or to a Markdown file outside the manual, becomes its path in the
repository. Broken links stay, so that Zensical reports them.
"""

import os
import re
import shutil
import sys
from pathlib import Path

from tests.pages.markdown import DOCS, MANUAL, ROOT

LINK = re.compile(r"\[(?P<text>[^\[\]]*)\]\((?P<path>\.\./[^)#\s]*)[^)\s]*\)")
LANGUAGES = {".py": "python", ".toml": "toml", ".yaml": "yaml", ".sbatch": "bash"}
# A search for the words of an error finds this page first. In plain Markdown, front matter would be visible.
FRONT_MATTER = {"troubleshooting.md": "---\nsearch:\n  boost: 2\n---\n"}


def write_source_page(source: Path, docs: Path) -> Path:
    """Writes a page that shows the file ``source``, and returns its path."""
    name = source.relative_to(ROOT)
    page = docs / f"source/{name}.md"
    page.parent.mkdir(parents=True, exist_ok=True)
    code = f"````{LANGUAGES.get(source.suffix, 'text')}\n{source.read_text(encoding='utf-8')}````"
    page.write_text(f"---\nsearch:\n  exclude: true\n---\n# `{name}`\n\n{code}\n", encoding="utf-8")
    return page


def write_page(name: str, docs: Path) -> None:
    """Writes a page of the manual, with the links that leave the manual replaced."""
    page = docs / name

    def replace(link: re.Match[str]) -> str:
        target = (DOCS / name).parent.joinpath(link["path"]).resolve()
        if target.is_relative_to(DOCS) or not target.exists():
            return link[0]
        if target.is_dir() or target.suffix == ".md":
            return f"{link['text']} (`{target.relative_to(ROOT)}`)"
        return f"[{link['text']}]({os.path.relpath(write_source_page(target, docs), page.parent)})"

    page.write_text(FRONT_MATTER.get(name, "") + LINK.sub(replace, MANUAL[name]), encoding="utf-8")


def main(folder: Path) -> None:
    docs = folder / "docs"
    shutil.rmtree(docs, ignore_errors=True)
    shutil.copytree(DOCS, docs)
    shutil.copy(DOCS.parent / "mkdocs.yml", folder)
    for name in MANUAL:
        write_page(name, docs)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
