"""An installation by pip carries the units that `cluster join` installs."""

import shutil
import subprocess
import sys

import pytest

from tests.support.cluster import contents
from tests.support.daemon import ROOT


@pytest.mark.slow
def test_built_package_holds_the_units_as_files(tmp_path):
    ignored = shutil.ignore_patterns("__pycache__", "*.so")
    for name in ("repl", "nbdserver", "deploy"):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True, ignore=ignored)
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    build = [sys.executable, "setup.py", "-q", "build_py", "--build-lib", "built"]
    subprocess.run(build, cwd=tmp_path, check=True)
    shutil.rmtree(tmp_path / "deploy")
    shipped = contents(ROOT / "deploy/systemd")
    built = contents(tmp_path / "built/repl/cluster/setup/units")
    assert built.items() >= {each for each in shipped.items() if each[0].startswith("repl")}
