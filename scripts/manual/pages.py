"""The files of the repository, and the generated part of a reference page: everything below MARKER."""

import difflib
import re
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MARKER = "<!-- scripts/docs.py generates everything below this line. -->\n"


class Problem(Exception):
    """A check has failed. The text says what to mend."""


def files(*patterns: str) -> list[Path]:
    """The files that git tracks or could track, relative to the root. `patterns` are pathspecs of git."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *patterns]
    listed = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, encoding="utf-8").stdout
    return sorted({Path(name) for name in listed.split("\0") if (ROOT / name).is_file()})


def read(path: Path | str) -> str:
    return (ROOT / path).read_text(encoding="utf-8", errors="replace")


def product_sources() -> dict[Path, str]:
    """The Rust source of the programs, without the tests."""
    paths = files("src/*.rs", "crates/*.rs", ":!*/tests/*", ":!*/tests.rs", ":!*/testing/*", ":!*/simulation/*")
    return {path: re.split(r"#\[cfg\(test\)\]\s*mod \w+ \{", read(path))[0] for path in paths}


def prose(text: str) -> str:
    """Plain text as Markdown. Code spans stay, and options become code spans."""
    parts = re.split(r"(`[^`]*`)", text)
    for i in range(0, len(parts), 2):
        escaped = re.sub(r"([<*$~\\])", r"\\\1", parts[i])
        parts[i] = re.sub(r"(?<![\w-])--[a-z][a-z0-9-]*", r"`\g<0>`", escaped)
    return "".join(parts)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    def line(cells: Sequence[str]) -> str:
        return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"

    return "\n".join([line(header), "|---" * len(header) + "|", *map(line, rows)])


def page_of(name: str) -> str:
    return f"docs/reference/{name}.md"


def introduction(name: str) -> str:
    """The hand-written part of a reference page."""
    before, marker, _ = read(page_of(name)).partition(MARKER)
    if not marker:
        raise Problem(f"{page_of(name)} lacks the line {MARKER}")
    return before


def _whole(name: str, generated: str) -> str:
    return f"{introduction(name)}{MARKER}\n{generated}\n"


def write(name: str, generated: str) -> None:
    (ROOT / page_of(name)).write_text(_whole(name, generated), encoding="utf-8")


def compare(name: str, generated: str, remedy: str) -> None:
    page = page_of(name)
    found, wanted = read(page).splitlines(), _whole(name, generated).splitlines()
    if found != wanted:
        diff = "\n".join(difflib.unified_diff(found, wanted, page, "generated", n=1, lineterm=""))
        raise Problem(f"{diff}\n{page} is stale. Run: {remedy}")
