"""A deliberate bug: a line of the product made wrong.

A mutant names a function by its qualified name, without the module, so it survives a move. `old`
must occur exactly once in the functions of that name. `killed_by` are the rules whose checkers may
find the bug. A mutant that dies of anything else fails its test, since nothing would then be known
about the checkers.

A function of the lane's C code is named with its file, as in `rules.c:rules_tick`.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from tests.sim.mutants.mutated import PACKAGES
from tests.sim.violation import Rule

#: Whoever loses track of where the copies differ is found by one of these.
DATA = (Rule.DIRTY, Rule.EQUAL, Rule.LEDGER)
#: Two nodes that both continue are found by one of these.
FORK = (Rule.TWO_PRIMARIES, Rule.LEDGER, Rule.CLAIM)
LANE = "repl/lane"


@functools.cache
def _python_sources(root: Path) -> dict[Path, str]:
    """Return the text of the product's modules. Reading them takes longer than applying a bug."""
    paths = [path for package in PACKAGES for path in sorted((root / package).rglob("*.py"))]
    return {path: path.read_text() for path in paths}


class Edit(NamedTuple):
    """One replacement in one function."""

    #: `function` or `Class.method`, anywhere in `PACKAGES`; or `file.c:function` in `LANE`.
    function: str
    old: str
    new: str

    def sources(self, root: Path) -> dict[Path, str]:
        """Return the text of each file that may have the function."""
        c_file, is_c, _name = self.function.partition(":")
        if is_c:
            path = root / LANE / c_file
            return {path: path.read_text()}
        return _python_sources(root)

    def definitions(self, text: str) -> Iterator[tuple[str, str, str]]:
        """Yield the text before, of and after each definition of the function."""
        if self.old not in text:
            return
        if ":" in self.function:
            # A definition begins in the first column, and so does the brace that ends it.
            name = self.function.partition(":")[2]
            for found in re.finditer(rf"^\w[^\n(]*\b{name}\([^;{{]*\{{.*?^\}}", text, re.M | re.S):
                yield text[: found.start()], found.group(), text[found.end() :]
            return
        if f"def {self.function.rpartition('.')[2]}(" not in text:
            return
        nodes = [ast.parse(text)]
        for name in self.function.split("."):
            nodes = [
                child for node in nodes for child in node.body if getattr(child, "name", "") == name
            ]
        lines = text.splitlines(keepends=True)
        for node in nodes:
            first, end = node.lineno - 1, node.end_lineno
            yield "".join(lines[:first]), "".join(lines[first:end]), "".join(lines[end:])


@dataclass(frozen=True, slots=True)
class Mutant:
    """One deliberate bug. `function`, `old` and `new` are those of its `Edit`."""

    name: str
    function: str
    old: str
    new: str
    killed_by: frozenset[Rule]
    #: The script of `tests/scripts` that leads to the bug, where random seeds would take too long.
    script: str = ""
    #: The same with a case of the module `cases`.
    case: str = ""
    cases: str = "tests.sim.healing.cases"
    #: For a second line of defence, which no checker can miss: the unit tests that must fail.
    unit_tests: str = ""
    #: Without any of these: the features of the seeds that are searched for its stored plan.
    features: str = "none"
    #: Further edits, for a rule that the product enforces in several places.
    also: tuple[Edit, ...] = ()

    @property
    def is_directed(self) -> bool:
        """Whether it needs no seed."""
        return bool(self.script or self.case or self.unit_tests)

    def apply(self, root: Path) -> dict[Path, str]:
        """Return the new text of each file under `root` that gets the bug.

        Raises ValueError unless each edit applies to exactly one place.
        """
        changed: dict[Path, str] = {}
        for edit in (Edit(self.function, self.old, self.new), *self.also):
            sources = {path: changed.get(path, text) for path, text in edit.sources(root).items()}
            places = [
                (path, head, body, tail)
                for path, text in sources.items()
                for head, body, tail in edit.definitions(text)
                for _ in range(body.count(edit.old))
            ]
            if len(places) != 1:
                count = len(places)
                raise ValueError(f"{self.name}: {edit.function} has {count} times {edit.old!r}")
            path, head, body, tail = places[0]
            changed[path] = head + body.replace(edit.old, edit.new) + tail
        return changed


def mutant(name: str, function: str, old: str, new: str, *rules: Rule, **options: Any) -> Mutant:
    """Return a mutant that the checker of one of `rules` must find."""
    return Mutant(name, function, old, new, frozenset(rules), **options)
