"""The pages in docs/reference say what the code says."""

import re
from pathlib import Path

import pytest

from repl.cli.outline import FILE as OUTLINE_FILE
from repl.config.settings import load_config
from repl.messages.wording.link import KINDS
from repl.reference import outline
from repl.reference import pages as reference

PAGES = sorted(reference.PAGES.glob("*.md"))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_page_is_current(page):
    text = page.read_text(encoding="utf-8")
    assert reference.updated(text) == text, "run:  python -m repl.reference"


def test_outline_of_the_commands_is_current():
    text = Path(OUTLINE_FILE).read_text(encoding="utf-8")
    assert text == outline.text(), "run:  python -m repl.reference"


def test_every_section_is_in_exactly_one_page():
    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    assert sorted(re.findall(r"<!-- generated: (\S+) -->", text)) == sorted(reference.SECTIONS)


def test_a_stale_section_is_replaced_and_the_prose_is_kept(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("before\n<!-- generated: event-codes -->\nSTALE\n<!-- end -->\nafter\n")
    reference.main(tmp_path)
    text = page.read_text(encoding="utf-8")
    assert text.startswith("before\n") and text.endswith("after\n")
    assert "DAEMON_STARTED" in text and "STALE" not in text


def test_each_command_describes_its_options_or_names_them_as_shared():
    *sections, shared = (
        "\n".join(reference.SECTIONS["commands"]()).replace("\\|", "|").split("\n## ")
    )
    for context, section in zip(reference._contexts(), sections, strict=True):
        named = section.partition("[Shared options]")[2]
        for form, text in reference._options(context).items():
            assert f"| `{form}` | {text} |" in (shared if f"`{form}`" in named else section)


def test_problems_of_a_link_are_listed_by_rank():
    text = "\n".join(reference.SECTIONS["error-codes"]())
    assert re.findall(r"\n\| `(LINK_\w+)`", text) == list(KINDS)


def test_the_example_configuration_is_valid(tmp_path):
    text = (reference.PAGES / "configuration.md").read_text(encoding="utf-8")
    [example] = re.findall(r"```toml\n(.*?)```", text, re.DOTALL)
    (tmp_path / "repld.toml").write_text(example)
    assert list(load_config(tmp_path / "repld.toml").volumes) == ["r0"]
