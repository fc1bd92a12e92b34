"""The reference of commands, from what the programs print for `--help`."""

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from .pages import Problem, prose

PROGRAMS = ["minfs", "metaserver", "dataserver"]
# Commands that `--help` does not list.
HIDDEN = {"minfs": ["man-pages"]}
# The introduction of the page says this once for all arguments.
_OBVIOUS = {"Absolute path", "Absolute paths", "Its name"}
# A text of up to so many words is repeated, because a link would not be shorter.
_SHORT_TEXT = 3

# The name of a command, argument or option, and its text.
Entry = tuple[str, str]


@dataclass
class Help:
    about: list[str]
    usage: list[str]
    # The names of the commands, by the title of their group.
    commands: dict[str, list[str]]
    arguments: list[Entry]
    options: list[Entry]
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


def _groups(text: str) -> dict[str, list[str]]:
    """`minfs` lists its commands in groups, two commands in a line."""
    groups: dict[str, list[str]] = {}
    names: list[str] = []
    for line in filter(str.strip, text.splitlines()):
        if line.startswith(" "):
            names += [cell.split()[0] for cell in (line[:42], line[42:]) if cell]
        else:
            names = groups.setdefault(line.rstrip(":"), [])
    return groups


def _parse(text: str) -> Help:
    about, _, rest = text.partition("Usage: ")
    # Further lines of the usage are indented.
    usage, rest = re.split(r"\n+(?=\S)", rest, maxsplit=1)
    sections: dict[str, list[Entry]] = {}
    commands: dict[str, list[str]] = {}
    if not re.match("Commands:|Arguments:|Options:", rest):
        groups, options_begin, rest = rest.partition("Options:\n")
        rest = options_begin + rest
        commands = _groups(groups)
    while section := re.match(r"(Commands|Arguments|Options):\n((?: .*\n|\n)*)", rest):
        sections[section[1]] = _entries(section[2])
        rest = rest[section.end() :]
    if "Commands" in sections:
        commands = {"Commands": [name for name, _ in sections["Commands"]]}
    return Help(
        about=about.strip().split("\n\n"),
        usage=[line.strip().replace(" [OPTIONS]", "") for line in usage.splitlines()],
        commands={title: [name for name in names if name != "help"] for title, names in commands.items()},
        arguments=[entry for entry in sections.get("Arguments", []) if entry[1] not in _OBVIOUS],
        options=[entry for entry in sections["Options"] if not entry[0].endswith("--help")],
        epilogue=rest.strip(),
    )


def _ask(programs: Path, words: list[str]) -> Help:
    # An empty environment: the help must not depend on the terminal or on the caller's settings.
    result = subprocess.run([str(programs / words[0]), *words[1:], "--help"], env={}, capture_output=True, encoding="utf-8")
    if result.returncode != 0:
        raise Problem(f"{' '.join(words)} --help failed: {result.stderr}")
    return _parse(result.stdout)


def _link(command: str, text: str) -> str:
    return f"[`{text}`](#{command.replace(' ', '-')})"


def _parameters(command: str, arguments: list[Entry], options: list[Entry], described: dict[Entry, str]) -> list[str]:
    """The items of a list. `described` has the command at which each option is described first; later ones link to it."""
    own, shared = list(arguments), []
    for name, text in options:
        first = described.setdefault((name, text), command)
        if first == command or len(text.split()) <= _SHORT_TEXT:
            own.append((name, text))
        else:
            shared.append(_link(first, name.partition(" <")[0].split()[-1]))
    items = [f"- `{name}`: {prose(text).removeprefix('— ')}" for name, text in own]
    return [*items, f"- Also {', '.join(shared)}"] if shared else items


def _describe(programs: Path, words: list[str], common: list[Entry], described: dict[Entry, str]) -> list[str]:
    """The paragraphs about a command and those below it. `common`: the options that all these commands have."""
    found, name = _ask(programs, words), " ".join(words)
    paragraphs = [f"{'#' * (len(words) + 1)} {name}"]
    paragraphs += [f"`{usage}`" for usage in found.usage if usage not in (name, f"{name} <COMMAND>")]
    paragraphs += map(prose, found.about)
    commands = found.commands | ({"Not listed by `--help`": HIDDEN[name]} if name in HIDDEN else {})
    if commands and len(words) == 1:
        index = {title: ", ".join(_link(f"{name} {one}", one) for one in names) for title, names in commands.items()}
        paragraphs += [f"**{title}:** {links}" for title, links in index.items()]
    if items := _parameters(name, found.arguments, [option for option in found.options if option not in common], described):
        paragraphs.append("\n".join(items))
    if found.epilogue:
        paragraphs.append(f"```\n{found.epilogue}\n```")
    # Only the options of `minfs` are global.
    below = found.options if words == ["minfs"] else common
    for names in commands.values():
        for command in names:
            paragraphs += _describe(programs, [*words, command], below, described)
    return paragraphs


def generate(programs: Path) -> str:
    described: dict[Entry, str] = {}
    return "\n\n".join(paragraph for program in PROGRAMS for paragraph in _describe(programs, [program], [], described))
