"""Checks the relative links of all Markdown files with their anchors, and the pages that other files name."""

import os
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from urllib.parse import unquote

from .pages import Problem, files, read

# Inline links and images, definitions of reference links, and HTML.
_LINK = re.compile(r'\]\(<?([^)\s>]+)>?(?: +"[^"]*")?\)|^ *\[[^\]^]+\]: +(\S+)|\b(?:href|src)="([^"]+)"')
# Not `minfs:docs/a` or `/docs/a`: tests use such paths in the cluster.
_NAMED_PAGE = re.compile(r"(?<![\w/.:-])docs/[\w./#-]*\w")
# What earlier releases have written, and the input of fuzz targets.
_FROZEN = [":!tests/golden", ":!fuzz/seeds"]


def _lines_of_prose(page: Path) -> Iterator[tuple[int, str]]:
    in_code = False
    for number, line in enumerate(read(page).splitlines(), 1):
        if line.lstrip().startswith("```"):
            in_code = not in_code
        elif not in_code:
            yield number, line


@cache
def _anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings."""
    anchors = set()
    seen: Counter[str] = Counter()
    for _, line in _lines_of_prose(page):
        if heading := re.fullmatch(r"#{1,6} +(.*?) *", line):
            text = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading[1])
            anchor = re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")
            anchors.add(f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor)
            seen[anchor] += 1
    return anchors


def _references() -> Iterator[tuple[str, Path, str]]:
    """Each reference: where it stands, the file that it names, and the anchor."""
    for page in files("*.md"):
        for number, line in _lines_of_prose(page):
            for link in map("".join, _LINK.findall(re.sub(r"`[^`]*`", "", line))):
                if not re.match(r"[a-z]+:", link):
                    name, _, anchor = unquote(link).partition("#")
                    yield f"{page}:{number}", Path(os.path.normpath(page.parent / name)) if name else page, anchor
    for file in files(":!*.md", *_FROZEN):
        for number, line in enumerate(read(file).splitlines(), 1):
            for named in _NAMED_PAGE.findall(line):
                name, _, anchor = named.partition("#")
                yield f"{file}:{number}", Path(name), anchor


def check() -> None:
    # Not what is on the disk: a link to an ignored file is broken in a fresh clone.
    existing = {path for file in files() for path in [file, *file.parents]}
    broken = []
    for place, target, anchor in _references():
        if target not in existing:
            broken.append(f"{place}: there is no {target}")
        elif anchor and target.suffix == ".md" and anchor not in _anchors(target):
            broken.append(f"{place}: {target} has no heading #{anchor}")
    if broken:
        raise Problem("\n".join(broken))
