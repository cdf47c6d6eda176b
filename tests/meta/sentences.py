"""Finds where a test matches a sentence of the product: `python -m tests.meta.sentences [PATH…]`.

A string counts if the test looks for it in a text, and most of its pairs of adjacent words occur in
the product's messages. It is followed through variables, loops, `parametrize`, and the records and
helpers of its file. These do not count: a single word, a command, the system's text for an errno,
and an echo of a string that the test or a module that it imports has supplied.
"""

from __future__ import annotations

import ast
import errno
import os
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
AGENTS = ("deploy/pacemaker/repl", "deploy/pacemaker/mount")

#: Methods whose first argument is looked for in a text.
_SEARCHES = re.compile(
    r"(starts|ends)with|remove(pre|suf)fix|r?partition|count|index|find(all)?|search|(full)?match"
)
_WORD = r"(?<![\w./=-])[A-Za-z][a-z']+(?![\w/=-]|\.\w)"
_PAIR = re.compile(rf"(?=({_WORD}[,:;]? {_WORD}))")
#: Commands, the names of the tests' nodes, and two terms.
_NO_PROSE = re.compile(
    r"\w+ctl(?: [\w./=<>{}-]+)+|`.*?`|\b(?:alpha|beta|gamma|unix pid|timed out)\b"
)
_STRING = r""""(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'"""
#: Skips comments and docstrings, and captures adjacent literals. Parsing the product takes seconds.
_STRINGS = re.compile(rf'#.*|"""[\s\S]*?"""|((?:(?:{_STRING})\s*f?)+)')
_ERRNO_TEXTS = [os.strerror(number) for number in errno.errorcode]

Function = ast.FunctionDef | ast.AsyncFunctionDef


def _word_pairs(text: str) -> set[str]:
    return {pair.lower() for pair in _PAIR.findall(_NO_PROSE.sub("/", text))}


def _walk(tree: ast.AST) -> list[ast.AST]:
    """Return the nodes of `ast.walk` without those that have no fields, in a third of its time."""
    nodes = [tree]
    for node in nodes:
        for value in vars(node).values():
            if type(value) is list:
                nodes += [it for it in value if isinstance(it, ast.AST)]
            elif isinstance(value, ast.AST) and value._fields:
                nodes.append(value)
    return nodes


def _literals(nodes: list[ast.AST]) -> list[ast.Constant]:
    """Return the literals of text and of bytes, without docstrings."""
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node for node in nodes if isinstance(node, ast.Constant)]
    return [it for it in constants if isinstance(it.value, str | bytes) and it not in docstrings]


@cache
def _text_of(path: Path) -> str:
    return "\n".join(str(it.value) for it in _literals(_walk(ast.parse(path.read_text()))))


@cache
def _pairs_of_product() -> set[str]:
    paths = (*ROOT.glob("repl/**/*.py"), *ROOT.glob("nbdserver/**/*.py"), *AGENTS)
    runs = (run for path in paths for run in _STRINGS.findall((ROOT / path).read_text()))
    texts = ("".join(it[1:-1] for it in re.findall(_STRING, run)) for run in runs if " " in run)
    return _word_pairs("\n".join(texts).replace("\\n", "\n"))


def _is_of_product(text: str) -> bool:
    pairs = _word_pairs(text)
    if not pairs or any(each.startswith(text) for each in _ERRNO_TEXTS):
        return False
    return 2 * len(pairs & _pairs_of_product()) > len(pairs)


def _bound(name: str, target: ast.expr, value: ast.expr) -> Iterator[ast.expr]:
    """Yield the part of `value` that goes to `name` when it is unpacked into `target`."""
    match target, value:
        case (ast.Name(found) | ast.Constant(found), _) if found == name:
            yield value
        case (ast.Tuple(targets) | ast.List(targets), ast.Tuple(values) | ast.List(values)):
            for pair in zip(targets, values, strict=False):
                yield from _bound(name, *pair)


class _Source:
    """A file of tests."""

    def __init__(self, text: str) -> None:
        self.tree = ast.parse(text)
        self.nodes = _walk(self.tree)
        self._calls = [node for node in self.nodes if isinstance(node, ast.Call)]
        assignments = [node for node in self.tree.body if isinstance(node, ast.Assign)]
        self._constants = {ast.unparse(node.targets[0]): node.value for node in assignments}
        self._records = {
            node.name: [ast.unparse(it.target) for it in node.body if isinstance(it, ast.AnnAssign)]
            for node in self.tree.body
            if isinstance(node, ast.ClassDef)
        }
        self._functions = [node for node in self.nodes if isinstance(node, Function)]
        self._values_of = cache(lambda name, function: list(self._values(name, function)))
        self._nodes_of = cache(_walk)

    def sought(self, node: ast.AST) -> Iterator[ast.Constant]:
        """Yield the strings that this node looks for in a text, or compares a text with."""
        match node:
            case ast.Compare(comparators=[ast.Attribute(ast.Name("self"))]):
                pass  # a fake that looks into its own records
            case ast.Compare(left, [ast.In() | ast.NotIn()], _) | ast.keyword("match", left):
                yield from self._strings(left)
            case ast.Call(ast.Attribute(attr=name), [first, *_]) if _SEARCHES.fullmatch(name):
                yield from self._strings(first)
            case ast.Compare(left, [ast.Eq() | ast.NotEq()], [right]):
                sides = list(self._strings(left)), list(self._strings(right))
                # With literals on both sides, the test only asks which of its cases runs.
                if not all(sides):
                    yield from sides[0] + sides[1]

    def helpers(self) -> list[Path]:
        """Return the modules of the tests and the benchmarks that this file imports."""
        imports = [node for node in self.nodes if isinstance(node, ast.ImportFrom)]
        names = [node.module or "" for node in imports]
        names += [f"{node.module}.{alias.name}" for node in imports for alias in node.names]
        ours = [name for name in names if name.startswith(("tests.", "bench."))]
        return [path for name in ours if (path := ROOT / f"{name.replace('.', '/')}.py").exists()]

    def _strings(self, node: ast.AST, path: tuple[ast.AST, ...] = ()) -> Iterator[ast.Constant]:
        """Yield the literals that an expression may stand for."""
        parts: list[ast.expr] = []
        match node:
            case ast.Constant(str()):
                yield node
            case ast.JoinedStr(parts) | ast.Tuple(parts) | ast.List(parts) | ast.Set(parts):
                pass
            case ast.Dict(_, parts) | ast.Call(ast.Attribute(attr="escape" | "compile"), parts):
                pass
            case ast.BinOp(left, _, right) | ast.IfExp(_, left, right):
                parts = [left, right]
            case ast.FormattedValue(value) | ast.Starred(value):
                parts = [value]
            case ast.Name(name) if node not in path:
                parts = [self._constants[name]] if name in self._constants else []
                for function in self._functions:
                    if function.lineno <= node.lineno <= function.end_lineno:
                        parts += self._values_of(name, function)
            case ast.Attribute(attr=name) if node not in path:
                for record, fields in self._records.items():
                    parts += self._passed(name, record, fields) if name in fields else ()
        for part in parts:
            yield from self._strings(part, (*path, node))

    def _values(self, name: str, function: Function) -> Iterator[ast.expr]:
        """Yield what is assigned to a name in a function, or passed for it."""
        for node in self._nodes_of(function):
            match node:
                case ast.Assign([target], value):
                    yield from _bound(name, target, value)
                case (
                    ast.For(target, table)
                    | ast.comprehension(target, table)
                    | ast.Call(ast.Attribute(attr="parametrize"), [target, table, *_])
                ):
                    for row in self._rows(table):
                        yield from _bound(name, target, row)
        names = [it.arg for it in function.args.args if it.arg != "self"]
        if function.args.vararg:
            names.append(f"*{function.args.vararg.arg}")
        yield from self._passed(name, function.name, names)

    def _passed(self, name: str, callee: str, names: list[str]) -> Iterator[ast.expr]:
        """Yield the arguments for one parameter, from each call of a function or class."""
        for call in self._calls:
            if getattr(call.func, "id", getattr(call.func, "attr", "")) == callee:
                yield from (v for n, v in zip(names, call.args, strict=False) if n == name)
                yield from (it.value for it in call.keywords if it.arg == name)
                if f"*{name}" in names:
                    yield from call.args[len(names) - 1 :]

    def _rows(self, table: ast.expr) -> Iterator[ast.expr]:
        match table:
            case ast.Name(name) if name in self._constants:
                yield from self._rows(self._constants[name])
            case ast.Name():
                yield table
            case ast.List(rows) | ast.Tuple(rows) | ast.Set(rows):
                for row in rows:
                    match row:
                        case ast.Call(ast.Attribute(attr="param"), values):
                            yield values[0] if len(values) == 1 else ast.Tuple(values)
                        case _:
                            yield row


def sentences_in(text: str) -> list[tuple[int, str]]:
    """Return the line and the text of each sentence of the product that this source matches."""
    source = _Source(text)
    searches = [it for it in source.nodes if isinstance(it, ast.Compare | ast.Call | ast.keyword)]
    sought = {string for node in searches for string in source.sought(node)}
    suspects = [it for it in sought if _is_of_product(it.value)]
    if not suspects:
        return []
    supplied = [str(it.value) for it in _literals(source.nodes) if it not in sought]
    echoes = "\n".join([*supplied, *map(_text_of, source.helpers())])
    return sorted(
        (it.lineno, it.value)
        for it in suspects
        if not all(part.strip(" :") in echoes for part in it.value.split("|"))
    )


if __name__ == "__main__":
    for top in map(Path, sys.argv[1:] or ["tests", "bench"]):
        for path in sorted(top.rglob("*.py")) if top.is_dir() else [top]:
            for line, sentence in sentences_in(path.read_text()):
                print(f"{path}:{line}: {sentence!r}")
