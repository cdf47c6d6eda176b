"""The man pages have every command, option and key, and groff formats them without a warning."""

import os
import re
import subprocess
import sys

import pytest

from repl.reference import pages as reference
from tests.support.daemon import ROOT

#: What each page must show: the words in backticks that begin a heading or a row of a section.
SECTIONS = {"replctl.8": "commands", "repld.toml.5": "keys"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("man")
    command = [sys.executable, "deploy/debian/man_pages.py", "docs/reference", folder, "1.0"]
    subprocess.run(command, cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True)
    return folder


@pytest.mark.parametrize("page", ["repld.8", *SECTIONS])
def test_page_shows_what_the_reference_has(folder, page):
    command = ["groff", "-man", "-Tutf8", "-ww", "-P-cbou", "-rLL=300n", folder / page]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stderr == ""
    wanted = ["--config FILE", "--log-format"]
    if page in SECTIONS:
        generated = "\n".join(reference.SECTIONS[SECTIONS[page]]()).replace("\\|", "|")
        wanted = re.findall(r"^(?:##|\|) `(.+?)`", generated, re.MULTILINE)
        assert len(wanted) > 50
    starts = [line.strip() for line in done.stdout.splitlines()]
    assert not [each for each in wanted if not any(line.startswith(each) for line in starts)]
    assert not re.search(r"<!--|\|---|\]\(", done.stdout)
