"""Tests of behaviour assert codes and fields. Only the tables in tests/wording match sentences."""

from __future__ import annotations

import pytest

from tests.meta.sentences import ROOT, sentences_in

ONE_TYPE = "Only the text tells these internal errors apart: they have one type and no code."
#: The places that are not searched, and why.
EXCUSED = {
    "tests/wording": "These are the tables of wording.",
    "tests/meta": "They read the repository, not the product's messages.",
    "tests/bench": "They read the benchmark's reports.",
    "tests/sim/mutants": "Their strings are lines of code.",
    "tests/e2e/test_demo.py": "It follows the demo by its narration.",
    "tests/core/replication/test_receiver.py": ONE_TYPE,
    "tests/core/state/test_invariants.py": ONE_TYPE,
    "tests/core/test_wire.py": ONE_TYPE,
}
FOLDERS = sorted(
    {"bench", "tests"} | {f"tests/{it.parent.name}" for it in ROOT.glob("tests/*/*.py")}
)


@pytest.mark.parametrize("folder", sorted(FOLDERS))
def test_no_test_of_behaviour_matches_a_sentence(folder: str) -> None:
    paths = sorted((ROOT / folder).glob("*.py" if folder == "tests" else "**/*.py"))
    found = [
        f"{path.relative_to(ROOT)}:{line}: {text!r}"
        for path in paths
        if not any(path.is_relative_to(ROOT / place) for place in EXCUSED)
        for line, text in sentences_in(path.read_text())
    ]
    assert not found, "\n".join(["Assert a code or a field, or use tests/wording:", *found])


SENTENCE = '"is not connected"'


@pytest.mark.parametrize(
    ("source", "count"),
    [
        (f"assert {SENTENCE} in why", 1),
        (f"assert why == {SENTENCE}", 1),
        ('assert why.startswith(f"{peer} is not connected")', 1),
        (f"pytest.raises(Refused, match={SENTENCE})", 1),
        (f"def said(words):\n  assert words in log\nsaid({SENTENCE})", 1),
        (f"class Case:\n  why: str\nCase({SENTENCE})\nassert re.search(case.why, log)", 1),
        (
            f'@pytest.mark.parametrize(("code", "words"), [(5, {SENTENCE})])\n'
            "def test(code, words):\n  def scenario():\n    assert words in why",
            1,
        ),
        (f"fail({SENTENCE})\nassert {SENTENCE} in why", 0),
        (f"wait_for(is_alone, what={SENTENCE})", 0),
        ('assert code == "LINK_CLOSED" and "beta" in why', 0),
        ('assert "replctl config reload" in advice', 0),
        ('assert "No space left" in why', 0),
    ],
)
def test_search_finds_sentences_and_nothing_else(source: str, count: int) -> None:
    assert len(sentences_in(source)) == count
