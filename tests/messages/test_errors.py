"""Errors keep their form: one exit status per class, registered codes, and JSON that reads back."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.messages import errors
from repl.messages.wording.subjects import CODES

REPL = Path(errors.__file__).parents[1]
ERRORS = {code: declared.error for code, declared in CODES.items() if declared.error}
FAMILIES = [
    errors.ReplError,
    errors.UsageError,
    errors.DaemonUnreachable,
    errors.NoSuchThing,
    errors.Refused,
    errors.TimedOut,
    errors.NotConfirmed,
    errors.ConfigInvalid,
    errors.PermissionRefused,
]


def test_exit_statuses_are_those_of_the_design() -> None:
    assert [family.exit_status for family in FAMILIES] == [1, 2, 3, 4, 5, 6, 7, 8, 9]


def test_every_class_has_a_registered_default_code() -> None:
    assert all(family.default_code in ERRORS for family in FAMILIES)


def test_codes_are_words_with_a_sentence() -> None:
    for code, sentence in ERRORS.items():
        assert re.fullmatch(r"[A-Z]+(_[A-Z]+)*", code)
        assert sentence.endswith(".") and sentence[0].isupper()


def test_unregistered_code_is_a_bug() -> None:
    with pytest.raises(AssertionError, match="NO_SUCH_CODE"):
        errors.ReplError("x", code="NO_SUCH_CODE")


def test_code_of_only_an_event_is_no_error_code() -> None:
    assert errors.from_json({"code": "PEER_SLOW"}).code == "UNEXPECTED"


@pytest.mark.parametrize(
    ("modules", "loads_them"),
    [
        ("repl.cli.main, repl.cli.commands.status", False),
        ("repl.node.supervisor.daemon", True),
        ("repl.node.worker.volume", True),
        ("repl.cli.guardian", True),
    ],
)
def test_daemons_load_the_codes_at_their_start_and_replctl_does_not(modules, loads_them) -> None:
    code = f"import sys, {modules}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=120).split()
    assert ("repl.messages.wording.subjects" in loaded) == loads_them


def test_first_error_needs_no_free_descriptor() -> None:
    code = (
        "import resource; from repl.messages.errors import ReplError\n"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))\n"
        "print(ReplError('No.', code='STORE_FAILED').code)"
    )
    assert subprocess.check_output([sys.executable, "-c", code], timeout=120) == b"STORE_FAILED\n"


def test_lines_leave_out_what_is_not_known() -> None:
    lines = errors.Refused("No.", "because", "retry").lines()
    assert lines == "No.  [PROMOTE_NO_EVIDENCE]\nWhy   because\nNext  retry"
    assert errors.ReplError("No.").lines() == "No.  [UNEXPECTED]"


@given(
    st.sampled_from(FAMILIES),
    st.sampled_from(sorted(ERRORS)),
    st.text(),
    st.text(),
    st.text(),
)
def test_json_reads_back_as_the_same_error(
    family: type[errors.ReplError], code: str, what: str, why: str, next_step: str
) -> None:
    error = family(what, why, next_step, code=code)
    read_back = errors.from_json(error.to_json())
    assert type(read_back) is family
    assert read_back.to_json() == error.to_json()


def test_unknown_code_and_status_become_unexpected() -> None:
    error = errors.from_json({"code": "FROM_THE_FUTURE", "exit_status": 77, "what": "x"})
    assert (type(error), error.code, error.what) == (errors.ReplError, "UNEXPECTED", "x")


def codes_in(tree: ast.AST) -> Iterator[str]:
    """Yield each constant that a call passes as `code=`, or first to `refused(...)`."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.Call):
            continue
        named = node.func.attr if isinstance(node.func, ast.Attribute) else ast.unparse(node.func)
        values = [keyword.value for keyword in node.keywords if keyword.arg == "code"]
        values += node.args[:1] if named == "refused" else []
        for value in values:
            if isinstance(value, ast.Constant) and isinstance(value.value, str):
                yield value.value


def test_no_source_names_an_unregistered_code() -> None:
    found = {
        (code, str(file.relative_to(REPL)))
        for file in REPL.rglob("*.py")
        for code in codes_in(ast.parse(file.read_text(encoding="utf-8")))
    }
    assert ("CONFIG_UNREADABLE", "config/files.py") in found
    # A finding may name an event or a blocker.
    found -= {
        (code, file)
        for code, file in found
        if code in CODES and file.startswith(("health/health.py", "health/features/"))
    }
    assert sorted(pair for pair in found if pair[0] and pair[0] not in ERRORS) == []
