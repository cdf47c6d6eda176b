"""The pages about `nbdserver`: their examples run, and the tests and limits they name exist."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import nbdserver
from nbdserver import limits
from tests.nbdserver.serving import ROOT

README = ROOT / "nbdserver" / "README.md"
MANUAL = ROOT / "docs" / "nbdserver.md"
COVERAGE = ROOT / "docs" / "development" / "coverage" / "nbd.md"
FOLDERS = ("nbdserver", "interop", "node", "e2e", "fuzz")
TEST = re.compile(r"`(test_\w+\.py)::(test_\w+)`")


def rows() -> list[str]:
    """The rows of the tables whose last column is for tests."""
    found: list[str] = []
    in_table = False
    for line in COVERAGE.read_text().splitlines():
        if re.fullmatch(r"\|.*\| Test \|", line):
            in_table = True
        elif not line.startswith("|"):
            in_table = False
        elif in_table and not set(line) <= set("|-"):
            found.append(line)
    return found


def exists(file: str, test: str) -> bool:
    """Whether a file of that name, in one of the folders, has the test."""
    paths = [path for folder in FOLDERS for path in (ROOT / "tests" / folder).rglob(file)]
    pattern = re.compile(rf"^(async )?def {test}\(", re.MULTILINE)
    return any(pattern.search(path.read_text()) for path in paths)


@pytest.mark.parametrize("row", rows(), ids=lambda row: row.strip("| ")[:60])
def test_every_requirement_has_a_test_that_exists_or_an_honest_dash(row: str) -> None:
    _, _requirement, proof, _ = row.split("|")
    named = TEST.findall(proof)
    if proof.strip().startswith("–"):
        assert not named
        assert len(proof.split()) > 2, "a dash without its reason"
        return
    assert named, "neither a test nor a dash"
    # Nothing but tests is in the column, so that a misspelt one is noticed.
    assert not TEST.sub("", proof).strip(" ,")
    assert not [f"{file}::{test}" for file, test in named if not exists(file, test)]


def test_table_of_requirements_is_found_at_all() -> None:
    assert len(rows()) > 80


def test_manual_lists_every_limit_with_its_default() -> None:
    text = MANUAL.read_text()
    assert set(re.findall(r"`([a-z_]+_s)`", text + COVERAGE.read_text())) <= set(limits.names())
    listed = re.findall(r"^\| `([a-z_]+)` \| ([0-9][^|]*) \|", text, re.MULTILINE)
    printed = [re.split(" {2,}", line)[:2] for line in limits.table().splitlines()]
    assert listed == [tuple(row) for row in printed]


def test_every_enforced_limit_has_a_row_of_tests() -> None:
    table = COVERAGE.read_text().split("## Limits")[1].split("##")[0]
    first_column = "".join(re.findall(r"^\| (`.+?) \|", table, re.MULTILINE))
    assert set(re.findall(r"`([a-z_]+)`", first_column)) == set(limits.names()) - {"tls_proxies"}


def test_manual_names_every_export_of_the_package() -> None:
    library = MANUAL.read_text().split("## Library")[1]
    assert [name for name in nbdserver.__all__ if f"`{name}`" not in library] == []


def test_library_example_serves_a_ram_disk(tmp_path: Path) -> None:
    program, path = tmp_path / "ramdisk.py", tmp_path / "ram.sock"
    program.write_text(MANUAL.read_text().split("```python\n")[1].split("```")[0])
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    command = [sys.executable, str(program), str(path)]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            uri = f"nbd+unix:///?socket={path}"
            steps = ["write -P 7 0 8k", "write -z 4k 1k", "discard 1M 64k", "flush"]
            qemu_io(uri, *steps)
            qemu_io(uri, "read -P 7 0 4k", "read -P 0 4k 1k", "read -P 7 5k 3k")
        finally:
            process.terminate()
    assert process.returncode == 0
    assert not path.exists()


def qemu_io(uri: str, *steps: str) -> None:
    """Run `steps` on a new connection. Fails if one does, or if a pattern does not match."""
    commands = [word for step in steps for word in ("-c", step)]
    subprocess.run(["qemu-io", "-f", "raw", "-d", "unmap", *commands, uri], check=True)


@pytest.mark.parametrize("page", [MANUAL, README], ids=["manual", "readme"])
def test_first_commands_work_as_written(page: Path, tmp_path: Path) -> None:
    block = page.read_text().split("```sh\n")[1].split("```")[0]
    make, serve, look = (line.split("#")[0].strip() for line in block.splitlines())
    here = look.replace("/tmp/", f"{tmp_path}/")
    subprocess.run(make, shell=True, cwd=tmp_path, check=True)
    command = serve.replace("/tmp/", f"{tmp_path}/").removeprefix("python ")
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen(
        [sys.executable, *command.split()],
        cwd=tmp_path,
        env=environment,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stderr is not None
        assert "ready" in process.stderr.readline()
        shown = subprocess.run(here, shell=True, check=False, capture_output=True, text=True)
        process.terminate()
    assert "export-size: 1073741824 (1G)" in shown.stdout, shown.stderr
    assert process.returncode == 0
