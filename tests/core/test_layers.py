"""Imports inside the core point down and form no circle, counting those for types only."""

from __future__ import annotations

import ast
from graphlib import TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
#: From the bottom up. The modules directly in `repl.core`, other than `wire`, are on top.
LAYERS = ("wire", "model", "handshake", "state", "replication", "resync", "cluster")


def imports() -> dict[str, set[str]]:
    """Return, for each module of the core, the modules of the core that it imports."""
    paths = (ROOT / "repl/core").rglob("*.py")
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in paths}
    found = {}
    for module, path in modules.items():
        names = set()
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom):
                names |= {node.module, *(f"{node.module}.{each.name}" for each in node.names)}
            elif isinstance(node, ast.Import):
                names |= {each.name for each in node.names}
        found[module] = names & modules.keys()
    return found


def layer(module: str) -> int:
    name = module.split(".")[2]
    return LAYERS.index(name) if name in LAYERS else len(LAYERS)


def test_no_module_imports_a_higher_layer() -> None:
    pairs = [(module, used) for module, all_used in imports().items() for used in all_used]
    assert pairs
    assert [pair for pair in pairs if layer(pair[1]) > layer(pair[0])] == []


def test_the_imports_form_no_circle() -> None:
    TopologicalSorter(imports()).prepare()
