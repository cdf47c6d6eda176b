"""The pages about `nbdserver`: their examples run, and the limits they name exist."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import nbdserver
from nbdserver import limits
from tests.meta import tables
from tests.nbdserver.serving import ROOT

README = ROOT / "nbdserver" / "README.md"
MANUAL = ROOT / "docs" / "nbdserver.md"
CASES = tables.CASES / "nbd.toml"


def test_manual_lists_every_limit_with_its_default() -> None:
    text = MANUAL.read_text()
    assert set(re.findall(r"`([a-z_]+_s)`", text + CASES.read_text())) <= set(limits.names())
    listed = re.findall(r"^\| `([a-z_]+)` \| ([0-9][^|]*) \|", text, re.MULTILINE)
    printed = [re.split(" {2,}", line)[:2] for line in limits.table().splitlines()]
    assert listed == [tuple(row) for row in printed]


def test_every_enforced_limit_has_a_row_of_tests() -> None:
    rows = " ".join(case.case for case in tables.sections_of(CASES)["limits"])
    assert set(re.findall(r"`([a-z_]+)`", rows)) == set(limits.names()) - {"tls_proxies"}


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
