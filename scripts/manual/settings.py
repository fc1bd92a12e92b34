"""The reference of settings, from config.yaml and its comments.

The test `config_yaml_contains_the_defaults` proves that this file has every key of the code, with its default.
"""

import re

from .pages import Problem, introduction, page_of, product_sources, prose, read, table

_SETTING = re.compile(r"(?P<indent> *)(?P<key>\w+): *(?P<value>.*?)(?: +# (?P<comment>.*))?")
# Only a build for the fault tests reads it.
_INTERNAL_VARIABLES = {"MINFS_PLANTED_BUG", "MINFS_MOUNT_DETACHED"}


def _sentence(comment: str) -> str:
    """A comment as Markdown. The name of a page becomes a link."""
    return re.sub(r"docs/([\w/-]+\.md)", r"[\1](../\1)", prose(comment))


def _check_variables() -> None:
    """The table of environment variables is hand-written. It must have those that the code reads."""
    used = {name for text in product_sources().values() for name in re.findall(r'"(MINFS_[A-Z0-9_]+)"', text)}
    documented = set(re.findall(r"`(MINFS_[A-Z0-9_]+)`", introduction("settings")))
    if different := (used - _INTERNAL_VARIABLES) ^ documented:
        raise Problem(f"either only the code or only {page_of('settings')} has {', '.join(sorted(different))}")


def generate() -> str:
    _check_variables()
    sections: list[tuple[str, str, list[list[str]]]] = []
    above: list[str] = []
    for line in read("config.yaml").splitlines():
        if line.lstrip().startswith("#"):
            above.append(line.lstrip("# "))
            continue
        comments, above = above, []
        # An empty line, or an item of the example for raft.peers.
        if not line or line.lstrip().startswith("- "):
            continue
        setting = _SETTING.fullmatch(line)
        if not setting:
            raise Problem(f"config.yaml: cannot read this line: {line}")
        key, value = setting["key"], setting["value"]
        meaning = _sentence(" ".join([*comments, setting["comment"] or ""]).strip())
        if not meaning:
            raise Problem(f"config.yaml: {key} needs a comment, above it or beside it")
        if setting["indent"]:
            section, _, rows = sections[-1]
            rows.append([f"`{section}.{key}`", f"`{value}`" if value else "none", meaning])
        elif value:
            sections.append((key, "", [[f"`{key}`", f"`{value}`", meaning]]))
        else:
            sections.append((key, meaning, []))
    parts = [(f"### {name}", about, table(["key", "default", "meaning"], rows)) for name, about, rows in sections]
    return "\n\n".join(paragraph for part in parts for paragraph in part if paragraph)
