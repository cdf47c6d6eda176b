"""The tables of cases and their tests, which `make cases` writes into build/cases.

`tests/cases/PAGE.toml` lists the cases, and `tests/cases/PAGE.md` has the text around them. Each
TOML table takes the place of the line `<!-- generated: TABLE -->`. The id of a case is `PAGE/KEY`.

A test names its cases with `@pytest.mark.covers("PAGE/KEY", ...)`. A script has a line
`# covers: PAGE/KEY ...`, and a checker of the simulator has such a line above its `def`. The marks
are read from the text, so no test is imported.
"""

from __future__ import annotations

import ast
import re
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
CASES = TESTS / "cases"
PAGES = TESTS.parent / "build" / "cases"

COMMENT = re.compile(r"^ *# covers: (.+)$", re.MULTILINE)
SECTION = re.compile(r"<!-- generated: (\S+) -->")

#: The id of a case → the tests, scripts and checkers that name it, relative to `tests/`.
Marks = dict[str, list[str]]


@dataclass(frozen=True)
class Case:
    """One row of a table. `not_applicable` and `open` give the reason why it needs no test."""

    id: str
    case: str
    rule: str = ""
    not_applicable: str = ""
    open: str = ""
    note: str = ""

    @property
    def needs_test(self) -> bool:
        return not (self.not_applicable or self.open)


def sections_of(path: Path) -> dict[str, list[Case]]:
    """Return the cases of one file by section. A case with nothing but its text is a string."""
    return {
        section: [
            Case(f"{path.stem}/{key}", **({"case": value} if isinstance(value, str) else value))
            for key, value in cases.items()
        ]
        for section, cases in tomllib.loads(path.read_text(encoding="utf-8")).items()
    }


def all_cases(folder: Path = CASES) -> list[Case]:
    files = sorted(folder.glob("*.toml"))
    return [case for path in files for cases in sections_of(path).values() for case in cases]


def read_marks(tests: Path = TESTS) -> Marks:
    marks = defaultdict(list)
    for path in sorted([*tests.rglob("*.py"), *tests.glob("scripts/*.txt")]):
        text, file = path.read_text(encoding="utf-8"), path.relative_to(tests)
        if path.suffix == ".txt":
            for case in " ".join(COMMENT.findall(text)).split():
                marks[case].append(str(file))
        elif "mark.covers" in text or COMMENT.search(text):
            for name, case in _marks_in(ast.parse(text), text.splitlines()):
                marks[case].append(f"{file}::{name}")
    return dict(marks)


def _marks_in(parent: ast.Module | ast.ClassDef, lines: list[str]) -> Iterator[tuple[str, str]]:
    """Yield (function, case) for each mark. A method is named `Class.method`."""
    for node in parent.body:
        if isinstance(node, ast.ClassDef):
            yield from ((f"{node.name}.{name}", case) for name, case in _marks_in(node, lines))
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            first = min(each.lineno for each in (node, *node.decorator_list))
            if comment := COMMENT.match(lines[first - 2]):
                yield from ((node.name, case) for case in comment[1].split())
            for call in node.decorator_list:
                if isinstance(call, ast.Call) and ast.unparse(call.func) == "pytest.mark.covers":
                    yield from ((node.name, ast.literal_eval(case)) for case in call.args)


def mistakes(cases: list[Case], marks: Marks) -> list[str]:
    """Return a line for each repeated id, each case without a test and each mark without a case."""
    ids = Counter(case.id for case in cases)
    return [
        *(f"{case} is listed {count} times" for case, count in ids.items() if count > 1),
        *(f"{case.id} has no test" for case in cases if case.needs_test and case.id not in marks),
        *(f"{marks[case][0]} names the unknown case {case}" for case in marks if case not in ids),
    ]


def table(cases: list[Case], marks: Marks) -> str:
    """Return the count of the cases and their table, in Markdown."""
    has_rules = any(case.rule for case in cases)
    rows = [["Case", "Description", *["Rule"] * has_rules, "Tests"]]
    for case in cases:
        tests = ", ".join(f"`{test}`" for test in marks.get(case.id, []))
        if not case.needs_test:
            reason = f"Open: {case.open}" if case.open else f"Not applicable: {case.not_applicable}"
            tests = f"{reason}. Related: {tests}" if tests else reason
        elif case.note:
            tests = f"{tests}. {case.note}"
        rows.append([f"`{case.id.partition('/')[2]}`", case.case, *[case.rule] * has_rules, tests])
    head, *body = (f"| {' | '.join(row)} |" for row in rows)
    covered, still_open = sum(c.needs_test for c in cases), sum(bool(c.open) for c in cases)
    rest = len(cases) - covered - still_open
    count = f"{covered} covered, {rest} not applicable, {still_open} open."
    return "\n".join([count, "", head, "|---" * len(rows[0]) + "|", *body])


def page_of(path: Path, marks: Marks) -> str:
    """Return the page for a file of cases, with its tables filled in."""
    sections = sections_of(path)
    frame = path.with_suffix(".md").read_text(encoding="utf-8")
    text = SECTION.sub(lambda found: table(sections.pop(found[1]), marks), frame)
    assert not sections, f"{path.stem}.md has no section for {', '.join(sections)}"
    return text


def write_pages(folder: Path, marks: Marks) -> list[Path]:
    folder.mkdir(parents=True, exist_ok=True)
    pages = {folder / f"{path.stem}.md": path for path in sorted(CASES.glob("*.toml"))}
    for page, path in pages.items():
        page.write_text(page_of(path, marks), encoding="utf-8")
    return list(pages)


def main() -> None:
    marks = read_marks()
    if found := mistakes(all_cases(), marks):
        raise SystemExit("\n".join(found))
    print(*write_pages(PAGES, marks), sep="\n")


if __name__ == "__main__":
    main()
