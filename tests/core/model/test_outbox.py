"""Each effect of a turn stands by itself in the outbox, and the data path carries each one out."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from repl.core.model.outbox import Outbox
from tests.sim.geometry import Geometry, applied
from tests.sim.node import Node
from tests.sim.script import Script

ROOT = Path(__file__).resolve().parents[3]


def method(path: str, name: str) -> ast.FunctionDef:
    nodes = ast.walk(ast.parse((ROOT / path).read_text()))
    return [node for node in nodes if isinstance(node, ast.FunctionDef) and node.name == name][-1]


def attributes_of(holder: str, tree: ast.AST) -> list[str]:
    """Return the attributes of `holder` that the tree uses, in the order of their first use."""
    found = sorted(
        (node.lineno, node.col_offset, node.attr)
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == holder
    )
    return list(dict.fromkeys(name for _line, _column, name in found))


FIELDS = attributes_of("self", method("repl/core/model/outbox.py", "__init__"))
CARRY_OUT = method("repl/node/worker/datapath/executor.py", "carry_out")


@pytest.mark.parametrize("field", FIELDS)
def test_any_one_effect_is_enough_for_an_outbox_to_be_taken(field: str) -> None:
    box = Outbox()
    assert box.empty
    setattr(box, field, ["an effect"])
    assert not box.empty


def test_the_data_path_carries_out_every_field_in_the_declared_order() -> None:
    assert attributes_of("box", CARRY_OUT) == FIELDS


def test_no_effect_waits_for_another_field() -> None:
    for step in CARRY_OUT.body:
        if isinstance(step, ast.If):
            assert set(attributes_of("box", step)) == set(attributes_of("box", step.test))


@pytest.mark.parametrize(
    ("fault", "cut_off"), [("sick alpha supervisor", ["alpha"]), ("hold alpha syncs", [])]
)
def test_only_a_primary_that_gives_way_without_its_supervisor_cuts_its_device_off(
    fault: str, cut_off: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen, carry_out = [], Node._carry_out

    def watch(node: Node, box: Outbox) -> None:
        seen.extend([node.name] * box.cut_device_off)
        carry_out(node, box)

    monkeypatch.setattr(Node, "_carry_out", watch)
    with applied(Geometry()):
        script = Script(Path("inline"))
        script.play("watch 3s", "engine alpha beta", "start alpha beta", "expect ready")
        script.play(fault, "require beta role primary")
    assert seen == cut_off
