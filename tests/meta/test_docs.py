"""The manual's links, paths, and code names refer to things that exist."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

from tests.e2e import readme_blocks

ROOT = Path(__file__).resolve().parents[2]
SOURCE_FOLDERS = ("repl", "nbdserver", "tests", "bench", "deploy")


def pages_matching(*patterns):
    return sorted({str(path.relative_to(ROOT)) for each in patterns for path in ROOT.glob(each)})


PAGES = pages_matching(
    "*.md", "docs/**/*.md", "tests/cases/*.md", *(f"{each}/**/README.md" for each in SOURCE_FOLDERS)
)
#: A test follows each of these from its top to its end. Of other pages, tests choose sections.
FOLLOWED_WHOLE = {
    "README.md",
    "docs/getting-started.md",
    "docs/operations/failover.md",
    "docs/operations/install.md",
    "docs/operations/mounting.md",
    "docs/operations/resync.md",
    "docs/operations/services.md",
    "docs/operations/snapshots.md",
}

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


def headings_of_rules():
    """Return the file and the anchor of each heading that names a rule."""
    return [
        (path, anchor)
        for path in sorted(ROOT.glob("docs/internals/*.md"))
        for anchor in anchors_of(path)
        if re.fullmatch(r"the-.+-rule", anchor)
    ]


def test_no_two_pages_define_a_rule_of_the_same_name():
    counts = Counter(anchor for _, anchor in headings_of_rules())
    assert not [anchor for anchor, count in counts.items() if count > 1]


def test_the_index_of_rules_lists_every_rule():
    assert not set(headings_of_rules()) - set(links_of("docs/internals/rules.md"))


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


@pytest.mark.parametrize("page", [page for page in PAGES if readme_blocks.steps_in(page)])
def test_a_test_names_each_page_and_section_with_marked_commands(page):
    sources = map(text_of, pages_matching("tests/e2e/**/test_*.py"))
    tests = "".join(source for source in sources if f'"{page}"' in source)
    assert tests
    if page not in FOLLOWED_WHOLE:
        left = text = text_of(page)
        for heading in re.findall(r"^##+ (.+)$", text, re.MULTILINE):
            if f'"{heading}"' in tests:
                left = left.replace(readme_blocks.section_of(text, heading), "")
        assert not readme_blocks.steps_of(left)
