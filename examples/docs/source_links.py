"""A hook of MkDocs that keeps links to the repository's other files working in the site.

The pages link to examples and source files by relative paths, so that they also work as plain Markdown. The site gets a page for each of
these files. A link to a folder, or to a Markdown file outside the manual, becomes its path in the repository.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parents[1]
LINK = re.compile(r"\[(?P<text>[^\[\]]*)\]\((?P<path>\.\./[^)#\s]*)[^)\s]*\)")
LANGUAGES = {".py": "python", ".toml": "toml", ".yaml": "yaml", ".sbatch": "bash"}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Adds a page for every source file that a page links to."""
    targets = {
        _target(file, link) for file in files.documentation_pages() for link in LINK.finditer(file.content_string)
    }
    for target in sorted(filter(_is_source_file, targets)):
        language = LANGUAGES.get(target.suffix, "text")
        head = f"---\nsearch:\n  exclude: true\n---\n# `{target.relative_to(ROOT)}`"
        content = f"{head}\n\n````{language}\n{target.read_text(encoding='utf-8')}````\n"
        files.append(File.generated(config, _page_of(target), content=content))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Replaces the links that leave the manual. Broken links stay, so that MkDocs reports them."""
    if page.file.src_uri == "troubleshooting.md":
        # A search for the words of an error finds this page first. Front matter would show in plain Markdown.
        page.meta["search"] = {"boost": 2}

    def replace(link: re.Match[str]) -> str:
        target = _target(page.file, link)
        if target.is_relative_to(DOCS) or not target.exists():
            return link[0]
        if _is_source_file(target):
            path = os.path.relpath(_page_of(target), Path(page.file.src_uri).parent)
            return f"[{link['text']}]({path})"
        return f"{link['text']} (`{target.relative_to(ROOT)}`)"

    return LINK.sub(replace, markdown)


def _target(file: File, link: re.Match[str]) -> Path:
    return Path(DOCS, file.src_uri).parent.joinpath(link["path"]).resolve()


def _is_source_file(path: Path) -> bool:
    return path.is_file() and path.suffix != ".md" and not path.is_relative_to(DOCS)


def _page_of(source_file: Path) -> str:
    return f"source/{source_file.relative_to(ROOT)}.md"
