"""Write the man pages. Their text is that of `docs/reference`, brought up to date from the code.

    man_pages.py REFERENCE-FOLDER OUTPUT-FOLDER VERSION

A table is too wide for a terminal, so each of its rows becomes a tagged paragraph.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

from repl.node.supervisor.daemon import parse_arguments
from repl.reference import pages as reference

FILES = """
# Files

| Path | Content |
|---|---|
| `/etc/repl/repld.toml`, `/etc/repl/conf.d/` | The configuration that `repld.service` uses. |
| `/var/lib/repl/` | The metadata and the events, unless `state_dir` says otherwise. |
| `/run/repl/repld.sock` | The control socket, unless `control` says otherwise. |
| `/usr/share/repl/` | Example configurations, alert rules and a dashboard. |
| `/usr/share/doc/repl/` | The manual. Begin with `html/index.html` or `README.md`. |
"""
SUMMARIES = {
    "replctl.8": "operate replicated block devices",
    "repld.8": "serve replicated block devices",
    "repld.toml.5": "configuration of repld",
}
#: Without the escapes, some formatters print typographic forms that a shell does not understand.
_ESCAPES = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", "~": r"\(ti", "^": r"\(ha"}
_ESCAPES['"'] = r"\(dq"
_FONTS = {"code_inline": "B", "strong": "B", "em": "I"}


def _escaped(text: str) -> str:
    return "".join(
        _ESCAPES.get(char, char) if char.isascii() else rf"\[u{ord(char):04X}]" for char in text
    )


def _inline(node: SyntaxTreeNode) -> str:
    if node.type == "softbreak":
        return " "
    text = "".join(map(_inline, node.children)) if node.children else _escaped(node.content)
    return rf"\f{_FONTS[node.type]}{text}\fR" if node.type in _FONTS else text


def _line(text: str) -> str:
    """Return a line of text that cannot be taken for a request."""
    return rf"\&{text}" if text.startswith(".") else text


def _table(table: SyntaxTreeNode) -> Iterator[str]:
    header, *rows = [
        [_inline(cell) for cell in row.children] for part in table.children for row in part.children
    ]
    for term, *details, meaning in rows:
        yield from (".TP", _line(term), _line(meaning))
        for title, detail in zip(header[1:-1], details, strict=True):
            yield from (".br", f"{title}: {detail}")


def _blocks(parent: SyntaxTreeNode) -> Iterator[str]:
    for node in parent.children:
        if node.type == "heading":
            title = "".join(each.content for each in node.children[0].children)
            yield f'.SH "{title.upper()}"' if node.tag == "h1" else f'.SS "{_escaped(title)}"'
        elif node.type == "paragraph":
            yield from (".PP", _line(_inline(node)))
        elif node.type in ("fence", "code_block"):
            lines = [_line(_escaped(line)) for line in node.content.splitlines()]
            yield from (".PP", ".RS 4", ".nf", *lines, ".fi", ".RE")
        elif node.type == "table":
            yield from _table(node)
        elif node.type in ("bullet_list", "ordered_list"):
            for number, item in enumerate(node.children, 1):
                yield r".IP \(bu 4" if node.type == "bullet_list" else f".IP {number}. 4"
                yield from list(_blocks(item))[1:]
        else:
            yield from _blocks(node)


def roff(file: str, markdown: str, version: str) -> str:
    """Return the man page `file`. Each top-level heading of `markdown` starts a section."""
    name, _, section = file.rpartition(".")
    others = ", ".join(
        "**{0}**({2})".format(*each.rpartition(".")) for each in SUMMARIES if each != file
    )
    markdown = re.sub(r"<!--.*?-->", "", f"{markdown}\n{FILES}\n# See also\n\n{others}\n")
    tree = SyntaxTreeNode(MarkdownIt("commonmark", {"html": False}).enable("table").parse(markdown))
    day = time.strftime("%F", time.gmtime(int(os.environ.get("SOURCE_DATE_EPOCH", time.time()))))
    head = [f'.TH {name.upper()} {section} {day} "repl {version}"', ".nh", ".ad l"]
    head += [".SH NAME", rf"{name} \- {SUMMARIES[file]}"]
    return "\n".join([*head, *_blocks(tree)]) + "\n"


def _repld(introduction: str) -> str:
    """Return the page of the daemon, from its `--help` and the reference's paragraph about it."""
    with (
        mock.patch.dict(os.environ, COLUMNS="1000", NO_COLOR="1"),
        contextlib.redirect_stdout(io.StringIO()) as printed,
        contextlib.suppress(SystemExit),
    ):
        parse_arguments(["--help"])
    usage, description, options = printed.getvalue().split("\n\n")[:3]
    rows = re.findall(r"^  (-.*?)\s{2,}(.+)$", options, re.MULTILINE)
    return "\n".join(
        [
            f"# Synopsis\n\n`{usage.removeprefix('usage: ')}`\n",
            f"# Description\n\n{description}\n\n{introduction}\n",
            "# Options\n\n| Option | Meaning |\n|---|---|",
            *(f"| `{form}` | {meaning} |" for form, meaning in rows),
        ]
    )


def markdown_pages(folder: Path) -> dict[str, str]:
    """Return the text of each man page, from the reference in `folder`."""

    def body(name: str) -> str:
        page = reference.updated((folder / name).read_text(encoding="utf-8"))
        return re.split(r"^# .*\n", page, maxsplit=1, flags=re.MULTILINE)[1]

    about_repld = re.compile(r"^`repld .*?\n\n", re.MULTILINE | re.DOTALL)
    commands = body("cli.md")
    prose, _, generated = commands.partition("<!-- generated: commands -->")
    statuses = re.split(r"^## Exit statuses\n", body("errors.md"), flags=re.MULTILINE)[1]
    statuses = re.sub(r"(?m)^(\|[^|]*)\|[^|]*(\|.*)|^.*HTTP status \d.*", r"\1\2", statuses)
    return {
        "replctl.8": "# Synopsis\n\n`replctl [OPTIONS] COMMAND [ARGS]...`\n\n"
        f"# Description\n{about_repld.sub('', prose)}\n# Commands\n{generated}\n"
        f"# Exit status\n{statuses.split('<!-- end -->')[0]}",
        "repld.8": _repld("".join(about_repld.findall(prose))),
        "repld.toml.5": "# Description\n"
        + body("configuration.md").replace("<!-- generated: keys -->", "# Tables and keys"),
    }


def main(folder: str, output: str, version: str) -> None:
    Path(output).mkdir(parents=True, exist_ok=True)
    for file, markdown in markdown_pages(Path(folder)).items():
        Path(output, file).write_text(roff(file, markdown, version), encoding="ascii")


if __name__ == "__main__":
    main(*sys.argv[1:])
