"""The tools for the C modules in a source tree: the build, the linter and the sanitizers."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.daemon import ROOT

PROJECT = """
[tool.repl]
c-flags = []
[tool.repl.c-modules]
"sample._answer" = "sample/*.c"
"""
MODULE = """
#include <Python.h>
#include "answer.h"

static PyObject *answer(PyObject *Py_UNUSED(module), PyObject *given)
{
    int number = PyLong_AsLong(given);
    %s
    return PyLong_FromLong(number + ANSWER);
}

static PyMethodDef functions[] = {{"answer", answer, METH_O, NULL}, {NULL}};
static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT, .m_name = "_answer", .m_size = -1, .m_methods = functions,
};

PyMODINIT_FUNC PyInit__answer(void)
{
    return PyModule_Create(&definition);
}
"""
ASK = "import tests, sample._answer as module; print(module.answer(100))"
#: As a supervisor does, it survives the death of its child.
ASK_IN_A_CHILD = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {ASK!r}])"


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A source tree with the real tools and one small C module."""
    shutil.copytree(ROOT / "deploy/setup", tmp_path / "deploy/setup")
    (tmp_path / "tests").mkdir()
    shutil.copy(ROOT / "tests/__init__.py", tmp_path / "tests")
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    (tmp_path / "sample").mkdir()
    (tmp_path / "sample/answer.h").write_text("#define ANSWER 1\n")
    plant(tmp_path, "")
    return tmp_path


def plant(tree: Path, statements: str) -> None:
    (tree / "sample/answer.c").write_text(MODULE % statements)


def python(tree: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=tree, capture_output=True, text=True, check=False)


def test_an_unchanged_module_is_not_compiled_again(tree: Path) -> None:
    assert "sample._answer" in python(tree, "deploy/setup/c_modules.py").stderr
    assert python(tree, "deploy/setup/c_modules.py").stderr == ""


def test_the_tests_meet_a_changed_header(tree: Path) -> None:
    assert python(tree, "-c", ASK).stdout == "101\n"
    (tree / "sample/answer.h").write_text("#define ANSWER 2\n")
    assert python(tree, "-c", ASK).stdout == "102\n"


def test_a_warning_stops_the_tests_and_removes_the_old_module(tree: Path) -> None:
    assert python(tree, "-c", ASK).stdout == "101\n"
    plant(tree, "int forgotten;")
    done = python(tree, "-c", ASK)
    assert done.returncode == 1
    assert "forgotten" in done.stderr
    assert list(tree.glob("sample/*.so")) == []


def test_the_linter_finds_a_leak(tree: Path) -> None:
    plant(tree, "char *lost = malloc(8); if (number) return NULL; free(lost);")
    done = python(tree, "deploy/setup/check_c.py", "lint")
    assert done.returncode == 1
    assert "memleak" in done.stderr


def test_an_instruction_of_x86_does_not_compile_for_arm64(tree: Path) -> None:
    plant(tree, "__builtin_ia32_pause();")
    done = python(tree, "deploy/setup/check_c.py", "arm64")
    assert done.returncode == 1
    assert "__builtin_ia32_pause" in done.stderr


@pytest.mark.parametrize(
    ("bug", "finding"),
    [
        ('number = PyBytes_AsString(PyBytes_FromString("abc"))[number / 10];', "buffer-overflow"),
        ("number <<= number;", "answer.c"),
        ("assert(number == 0);", "answer.c"),
    ],
    ids=["read past a small object", "undefined shift", "failed assertion"],
)
def test_a_report_in_any_process_fails_a_sanitized_run(tree: Path, bug: str, finding: str) -> None:
    plant(tree, bug)
    done = python(tree, "deploy/setup/sanitize.py", "-c", ASK_IN_A_CHILD)
    assert done.returncode == 1
    assert finding in done.stderr


def test_a_sanitized_run_leaves_the_ordinary_module_in_use(tree: Path) -> None:
    done = python(tree, "deploy/setup/sanitize.py", "-c", ASK)
    assert (done.returncode, done.stdout) == (0, "101\n")
    assert ".sanitized.so" not in python(tree, "-c", ASK + "; print(module)").stdout
