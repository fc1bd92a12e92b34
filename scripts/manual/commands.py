"""The reference of commands, from what the programs print for `--help`."""

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from .pages import Problem, prose, table

PROGRAMS = ["minfs", "metaserver", "dataserver"]
# Commands that `--help` does not list.
HIDDEN = {"minfs": ["mirror", "diff", "man-pages"]}

# The name of a command, argument or option, and its text.
Entry = tuple[str, str]


@dataclass
class Help:
    about: list[str]
    usage: list[str]
    commands: list[Entry]
    parameters: list[Entry]
    # What follows the options, such as the exit codes.
    epilogue: str


def _entries(section: str) -> list[Entry]:
    """The text of an entry begins beside its name or, indented by ten spaces, below it."""
    entries: list[list[str]] = []
    for line in filter(str.strip, section.splitlines()):
        if line.startswith(" " * 10):
            # The possible values are a list.
            entries[-1].append(re.sub(r"^- (\S+):(.*)", r"`\1`:\2.", line.strip()).replace("Possible values:", "—"))
        else:
            entries.append(re.split(r" {2,}", line.strip(), maxsplit=1))
    return [(name, " ".join(" ".join(text).split())) for name, *text in entries]


def _parse(text: str) -> Help:
    about, _, rest = text.partition("Usage: ")
    usage, _, rest = rest.partition("\n\n")
    sections: dict[str, list[Entry]] = {}
    # `minfs` has groups of commands, two in a line.
    if not re.match("Commands:|Arguments:|Options:", rest):
        groups, options_begin, rest = rest.partition("Options:\n")
        rest = options_begin + rest
        cells = [cell for line in groups.splitlines() if line.startswith(" ") for cell in (line[:42], line[42:]) if cell]
        sections["Commands"] = [(name, text.strip()) for name, _, text in (cell.strip().partition(" ") for cell in cells)]
    while section := re.match(r"(Commands|Arguments|Options):\n((?: .*\n|\n)*)", rest):
        sections[section[1]] = _entries(section[2])
        rest = rest[section.end() :]
    options = [entry for entry in sections["Options"] if not entry[0].endswith("--help")]
    return Help(
        about=about.strip().split("\n\n"),
        usage=[line.strip() for line in usage.splitlines()],
        commands=[entry for entry in sections.get("Commands", []) if entry[0] != "help"],
        parameters=sections.get("Arguments", []) + options,
        epilogue=rest.strip(),
    )


def _ask(programs: Path, words: list[str]) -> Help:
    # An empty environment: the help must not depend on the terminal or on the caller's settings.
    result = subprocess.run([str(programs / words[0]), *words[1:], "--help"], env={}, capture_output=True, encoding="utf-8")
    if result.returncode != 0:
        raise Problem(f"{' '.join(words)} --help failed: {result.stderr}")
    return _parse(result.stdout)


def _describe(programs: Path, words: list[str], common: list[Entry]) -> list[str]:
    """The paragraphs about a command and those below it. `common`: the options that were described above."""
    found, name = _ask(programs, words), " ".join(words)
    paragraphs = [f"{'#' * (len(words) + 1)} {name}", *map(prose, found.about), "\n".join(["```", *found.usage, "```"])]
    if own := [(f"`{parameter}`", prose(text)) for parameter, text in found.parameters if (parameter, text) not in common]:
        paragraphs.append(table(["argument", "meaning"], own))
    if found.epilogue:
        paragraphs.append(f"```\n{found.epilogue}\n```")
    if found.commands and len(words) == 1:
        index = [(f"[`{command}`](#{name}-{command})", prose(text)) for command, text in found.commands]
        paragraphs.append(table(["command", "what it does"], index))
    # Only the options of `minfs` are global.
    below = found.parameters if words == ["minfs"] else common
    for command in [command for command, _ in found.commands] + HIDDEN.get(name, []):
        paragraphs += _describe(programs, [*words, command], below)
    return paragraphs


def generate(programs: Path) -> str:
    return "\n\n".join(paragraph for program in PROGRAMS for paragraph in _describe(programs, [program], []))
