"""Every listed case has a test, every mark names a case, and the tables can be generated."""

import pytest

from tests.meta import tables
from tests.meta.tables import Case


@pytest.fixture(scope="module")
def marks():
    return tables.read_marks()


def test_every_case_has_a_test_and_every_mark_names_a_case(marks):
    assert tables.mistakes(tables.all_cases(), marks) == []


def test_every_case_gets_a_row(marks, tmp_path):
    pages = {page.stem: page.read_text("utf-8") for page in tables.write_pages(tmp_path, marks)}
    ids = [case.id.split("/") for case in tables.all_cases()]
    assert not [key for page, key in ids if f"\n| `{key}` |" not in pages[page]]


def test_every_hazard_has_the_script_of_its_name_or_says_why_not(marks):
    hazards = tables.sections_of(tables.CASES / "hazards.toml")["hazards"]
    assert not [
        case.id
        for case in hazards
        if case.needs_test
        and not case.note
        and f"scripts/{case.id.removeprefix('hazards/')}.txt" not in marks[case.id]
    ]


def test_marks_are_read_from_tests_checkers_and_scripts(tmp_path):
    (tmp_path / "scripts").mkdir()
    (tmp_path / "scripts/cut.txt").write_text("# A cut.\n# covers: p/a p/b\nstart alpha\n")
    (tmp_path / "test_x.py").write_text(
        "@pytest.mark.slow\n@pytest.mark.covers('p/a', 'p/c')\ndef test_marked(): ...\n"
        "def test_plain(): ...\n"
        "class Laws:\n    # covers: p/b\n    @staticmethod\n    def check(): ...\n"
    )
    assert tables.read_marks(tmp_path) == {
        "p/a": ["scripts/cut.txt", "test_x.py::test_marked"],
        "p/b": ["scripts/cut.txt", "test_x.py::Laws.check"],
        "p/c": ["test_x.py::test_marked"],
    }


@pytest.mark.parametrize(
    ("cases", "marked", "wrong"),
    [
        ([Case("p/a", "a")], ["p/a"], []),
        ([Case("p/a", "a", open="why"), Case("p/b", "b", not_applicable="why")], [], []),
        ([Case("p/a", "a")], [], ["p/a"]),
        ([Case("p/a", "a")], ["p/a", "p/misspelt"], ["p/misspelt"]),
        ([Case("p/a", "a"), Case("p/a", "again")], ["p/a"], ["p/a"]),
    ],
)
def test_mistakes_name_their_case(cases, marked, wrong):
    found = tables.mistakes(cases, {case: ["test_x.py::test_y"] for case in marked})
    assert [word for line in found for word in line.split() if word.startswith("p/")] == wrong
