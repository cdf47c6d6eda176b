"""What setup.py compiles and packs."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from deploy.setup import c_modules
from tests.support.daemon import ROOT
from tests.support.pair import Pair

FAILS_AT_A_LATER_MODULE = """#!/bin/sh
case "$*" in *_wire*) echo "out of memory" >&2; exit 1;; esac
exec gcc "$@" -O0
"""
QUICK_COMPILER = '#!/bin/sh\nexec gcc "$@" -O0\n'


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    folder = tmp_path / "checkout"
    for name in ("repl", "nbdserver"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    return folder


def run_setup(
    checkout: Path, step: str, compiler: str = QUICK_COMPILER, wish: str = "auto"
) -> subprocess.CompletedProcess[str]:
    program = checkout.parent / "compiler"
    program.write_text(compiler)
    program.chmod(0o755)
    return subprocess.run(
        [sys.executable, "setup.py", "-q", step],
        cwd=checkout,
        env=os.environ | {"CC": str(program), "REPL_COMPILE": wish},
        capture_output=True,
        text=True,
        check=False,
    )


def test_daemons_of_the_tests_have_the_c_modules() -> None:
    with Pair.make() as pair:
        pair.alpha.start()
        assert pair.alpha.ctl_ok("version").count("(compiled)") == 2


def test_a_wheel_from_the_sdist_has_every_c_module_and_stub(checkout: Path, tmp_path: Path) -> None:
    assert run_setup(checkout, "sdist").returncode == 0
    (sdist,) = checkout.glob("dist/*.tar.gz")
    with tarfile.open(sdist) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path / "unpacked")
    (unpacked,) = tmp_path.glob("unpacked/*")
    done = run_setup(unpacked, "bdist_wheel", wish="yes")
    assert done.returncode == 0, done.stderr

    (wheel,) = unpacked.glob("dist/*.whl")
    with zipfile.ZipFile(wheel) as archive:
        packed = set(archive.namelist())
    modules, _ = c_modules.settings(ROOT)
    suffix = c_modules.ORDINARY.suffix
    listed = [name for name, sources in modules.items() if sources]
    assert {name for name in packed if ".so" in name} == {
        name.replace(".", "/") + suffix for name in listed
    }
    assert {str(stub.relative_to(ROOT)) for stub in ROOT.glob("repl/**/*.pyi")} <= packed


def test_a_module_that_an_older_release_compiled_is_not_installed(checkout: Path) -> None:
    assert run_setup(checkout, "build", compiler="#!/bin/sh\nexit 1\n").returncode == 0
    (folder,) = checkout.glob("build/lib*/repl/core")
    leftover = folder / f"volume{c_modules.ORDINARY.suffix}"
    leftover.touch()
    assert run_setup(checkout, "build", wish="yes").returncode == 0
    assert not leftover.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "compiler",
    ["#!/bin/sh\nexit 1\n", FAILS_AT_A_LATER_MODULE],
    ids=["no compiler", "fails half way"],
)
def test_a_compiler_that_fails_leaves_an_interpreted_package(checkout: Path, compiler: str) -> None:
    done = run_setup(checkout, "build", compiler)
    assert done.returncode == 0, done.stderr
    assert "without its C modules" in done.stderr + done.stdout
    assert list(checkout.glob("build/**/*.so")) == []


@pytest.mark.slow
def test_a_compiler_that_fails_is_an_error_if_the_modules_are_demanded(checkout: Path) -> None:
    assert run_setup(checkout, "build", FAILS_AT_A_LATER_MODULE, wish="yes").returncode != 0
