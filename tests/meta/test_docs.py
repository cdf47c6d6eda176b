"""The manual's links, paths, code names and commands refer to things that exist."""

from __future__ import annotations

import re
from itertools import chain
from pathlib import Path

import click
import pytest

from repl.cli.main import cli
from tests.e2e import readme_blocks

ROOT = Path(__file__).resolve().parents[2]
SOURCE_FOLDERS = ("repl", "nbdserver", "tests", "bench", "deploy")


def pages_matching(*patterns):
    return sorted({str(path.relative_to(ROOT)) for each in patterns for path in ROOT.glob(each)})


PAGES = pages_matching(
    "*.md", "docs/**/*.md", "tests/cases/*.md", *(f"{each}/**/README.md" for each in SOURCE_FOLDERS)
)
#: The pages from which an operator copies commands.
OPERATOR_PAGES = pages_matching("README.md", "docs/*.md", "docs/operations/*.md")
#: The how-tos whose marked commands a test in `tests/e2e/` runs apart from the other pages.
OWN_TESTS = {
    "backup.md": "manual/test_backup.py",
    "bad-sectors.md": "manual/test_renaming_and_sector_pages.py",
    "certificates.md": "network/test_certificates.py",
    "far-site.md": "manual/test_far_site.py",
    "grow.md": "manual/test_cluster_guide.py",
    "reload.md": "manual/test_cluster_guide.py",
    "renaming.md": "manual/test_cluster_guide.py",
    "snapshots.md": "snapshots/test_page.py",
    "volumes.md": "manual/test_cluster_guide.py",
    "volumes-in-files.md": "manual/test_cluster_guide.py",
}
#: The page for a pair without `replctl cluster`, and the tests that each run some of its sections.
PAIR_PAGE = "docs/operations/pair.md"
PAIR_TESTS = (
    "manual/test_readme_commands.py",
    "network/test_certificates.py",
    "manual/test_renaming_and_sector_pages.py",
)

FENCE = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)


def text_of(page):
    return (ROOT / page).read_text()


def links_of(page):
    """Return the file and the anchor of each link that stays in the repository."""
    prose = re.sub(r"`[^`]*`", "", FENCE.sub("", text_of(page)))
    links = re.findall(r"\]\((?!\w+:)([^)#\s]*)#?([^)\s]*)\)", prose)
    source = ROOT / page
    return [((source.parent / to).resolve() if to else source, anchor) for to, anchor in links]


def anchors_of(path):
    """Return the anchors that GitHub derives from a page's headings."""
    headings = re.findall(r"^#+ (.+)$", FENCE.sub("", path.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES)
def test_links_lead_to_existing_files_and_headings(page):
    broken = [
        f"{path}#{anchor}"
        for path, anchor in links_of(page)
        if not path.exists() or (anchor and anchor not in anchors_of(path))
    ]
    assert not broken


@pytest.mark.parametrize("page", PAGES)
def test_paths_in_backticks_exist(page):
    folders = "|".join((*SOURCE_FOLDERS, "docs"))
    paths = re.findall(rf"`((?:{folders})/[\w./@-]*)`", text_of(page))
    # A directory in capitals, such as TARGET/, is a placeholder.
    missing = [path for path in paths if not (ROOT / re.sub(r"/[A-Z]+/$", "", path)).exists()]
    assert not missing


def test_every_page_of_the_manual_can_be_reached_from_the_readme():
    reached, pending = set(), [ROOT / "README.md"]
    while pending:
        path = pending.pop()
        if path not in reached and path.suffix == ".md" and path.exists():
            reached.add(path)
            pending += [target for target, _ in links_of(path)]
    assert not set(ROOT.glob("docs/**/*.md")) - reached


def test_readme_shows_how_to_run_and_test():
    readme = text_of("README.md")
    for command in ("make demo", "make test", "repld --config", "replctl create", "replctl list"):
        assert command in readme


@pytest.mark.parametrize("heading", ["The write path", "The promotion path"])
def test_readme_leads_to_a_path_through_existing_code(heading):
    architecture = "docs/internals/architecture.md"
    assert (ROOT / architecture, heading.lower().replace(" ", "-")) in links_of("README.md")
    section = text_of(architecture).split(f"\n## {heading}\n")[1].split("\n## ")[0]
    names = re.findall(r"`(\w+)\.(\w+)`", section)
    assert len(names) >= 6
    sources = {
        path: path.read_text()
        for package in ("repl", "nbdserver")
        for path in (ROOT / package).rglob("*.py")
    }
    missing = [
        f"{owner}.{function}"
        for owner, function in names
        if not any(
            (path.stem == owner or re.search(rf"^class {owner}\b", source, re.MULTILINE))
            and f"def {function}(" in source
            for path, source in sources.items()
        )
    ]
    assert not missing


def unknown_words(words):
    """Return the subcommand or the options that `replctl` does not have."""
    command, options = cli, {"--help"}
    for word in words:
        options |= {name for parameter in command.params for name in parameter.opts}
        if word.startswith("--"):
            if word not in options:
                return [word]
        elif isinstance(command, click.Group):
            if word not in command.commands:
                return [word]
            command = command.commands[word]
    return []


@pytest.mark.parametrize("page", OPERATOR_PAGES)
def test_replctl_has_every_command_and_option_that_is_shown(page):
    commands = re.findall(r"(?:^ *|`|&& )replctl ([^`#&'|;\n]+)", text_of(page), re.MULTILINE)
    assert not [command for command in commands if unknown_words(command.split())]


def test_every_page_with_marked_commands_is_executed():
    marked = {page for page in PAGES if readme_blocks.steps_of(text_of(page))}
    assert marked == {
        "README.md",
        "docs/two-nodes.md",
        PAIR_PAGE,
        *readme_blocks.CLUSTER_PAGES,
        readme_blocks.FAILOVER_PAGE,
        *(f"docs/operations/{name}" for name in chain(OWN_TESTS, *readme_blocks.HOW_TOS.values())),
    }


@pytest.mark.parametrize(("name", "test"), OWN_TESTS.items())
def test_a_page_that_runs_by_itself_is_named_in_its_test(name, test):
    assert f'operations/{name}"' in text_of(f"tests/e2e/{test}")


def test_every_section_with_marked_commands_for_a_pair_is_named_in_a_test():
    tests = "".join(text_of(f"tests/e2e/{name}") for name in PAIR_TESTS)
    headings = re.findall(r"^## (.+)$", text_of(PAIR_PAGE), re.MULTILINE)
    marked = [heading for heading in headings if readme_blocks.steps_in(PAIR_PAGE, heading)]
    assert marked
    assert not [heading for heading in marked if f'"{heading}"' not in tests]
