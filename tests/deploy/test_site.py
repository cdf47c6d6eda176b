"""The manual's site: the rules of `deploy/site/README.md`, and the real manual in a browser."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.e2e.web.browser import PHONE, chromium, opened, sees

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ROOT = Path(__file__).resolve().parents[2]
GENERATOR = ROOT / ".cache/site/bin/python"
SAMPLE = {
    "docs/README.md": """# Manual
## Start: here
| Page | Reference |
|---|---|
| [Zebra](zebra.md) | [Details](reference/details/stripes.md) |
| [Apple](apple.md), [recipes](recipes/README.md) | |

## Later
### Look up
[Keys](reference/keys.md), [zebra again](zebra.md), [changes](../CHANGELOG.md)
""",
    "docs/zebra.md": """# Zebra
[an option](apple.md#--writers-one), [a file](../deploy/a.crm), [a folder](../deploy/), at 5
% with --force
""",
    "docs/apple.md": "# Apple\n## `--writers one`\n",
    "docs/recipes/README.md": "# Recipes\n[Soup](soup.md)\n",
    "docs/recipes/bread.md": "# Bread\n",
    "docs/recipes/soup.md": "# Soup\n",
    "docs/reference/keys.md": "# Keys\n",
    "docs/reference/details/locks.md": "# Locks\n",
    "docs/reference/details/stripes.md": "# Stripes\n",
    "CHANGELOG.md": "# Changes\n[Bench](bench/README.md)\n",
    "bench/README.md": "# Bench\n",
    "bench/unlinked.md": "# Unlinked\n",
    "deploy/a.crm": "primitive\n",
}
#: A fault in a page, and what the build says about it.
FAULTS = {
    "page": ("[x](gone.md)", "gone.md"),
    "heading": ("[x](other.md#gone-heading)", "gone-heading"),
    "own-heading": ("[x](#gone-here)", "gone-here"),
    "file": ("[x](../deploy/gone.crm)", "gone.crm"),
    "folder": ("[x](../gone/)", "gone/"),
    "image": ("![x](gone.png)", "gone.png"),
    "remote-image": ("![x](https://host.invalid/x.png)", "another host"),
    "diagram": ("```mermaid\nflowchart LR\n a -->>> [[\n```", "cannot be drawn"),
}


def write(tree, files):
    for name, text in files.items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(text)


def build(tree, folder):
    assert GENERATOR.exists(), "run deploy/setup/setup.sh docs"
    command = [ROOT / "deploy/site/build.sh", GENERATOR, tree, folder]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def site_of(tree, folder):
    done = build(tree, folder)
    assert done.returncode == 0, done.stderr
    return folder / "html"


@pytest.fixture(scope="module")
def sample(tmp_path_factory):
    tree = tmp_path_factory.mktemp("sample")
    write(tree, SAMPLE)
    return site_of(tree, tree / "build")


@pytest.fixture(scope="module")
def manual(tmp_path_factory):
    return site_of(ROOT, tmp_path_factory.mktemp("manual"))


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


def visit(browser, site, page, **options):
    """Open a page from its file. A request for anything outside the site fails the test."""
    return opened(browser, (site / page).as_uri(), within=f"{site.as_uri()}/", **options)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_fails_the_build_and_is_named(tmp_path, fault):
    text, named = FAULTS[fault]
    write(tmp_path, {"docs/README.md": f"# Manual\n\n{text}\n", "docs/other.md": "# Other\n"})
    done = build(tmp_path, tmp_path / "build")
    assert done.returncode == 1
    assert re.search(rf"docs/README\.md:.*{re.escape(named)}", done.stderr), done.stderr
    assert not list((tmp_path / "build").iterdir())


def test_navigation_follows_the_index_and_the_folders(browser, sample):
    with visit(browser, sample, "docs/README.html") as page:
        entries = page.locator(".sidebar-tree :is(.caption, a)").all_text_contents()
        nested = page.locator(".sidebar-tree .toctree-l2 a").all_text_contents()
    start = ["Start: here", "Zebra", "Stripes", "Apple", "Recipes", "Soup", "Bread"]
    assert entries == [*start, "Look up", "Keys", "Changes", "Locks"]
    assert nested == ["Stripes", "Soup", "Bread"]


def test_pages_outside_the_manual_are_built_if_links_lead_there(sample):
    assert [path.name for path in (sample / "bench").iterdir()] == ["README.html"]


def test_githubs_anchor_leads_to_the_heading(browser, sample):
    with visit(browser, sample, "docs/zebra.html") as page:
        page.click("text=an option")
        page.wait_for_url("**/apple.html#*")
        heading = page.locator("section:target > h2, span:target ~ h2")
        assert heading.inner_text().startswith("--writers one")


def test_a_linked_file_is_copied(sample):
    (address,) = re.findall(r'href="([^"]*a\.crm)"', (sample / "docs/zebra.html").read_text())
    assert (sample / "docs" / address).read_text() == SAMPLE["deploy/a.crm"]


def test_a_link_to_a_folder_becomes_text(sample):
    assert "</a>, a folder, at" in (sample / "docs/zebra.html").read_text()


def test_text_stays_as_github_shows_it(sample):
    assert "at 5\n% with --force</p>" in (sample / "docs/zebra.html").read_text()


def test_every_page_of_the_manual_is_in_the_navigation(browser, manual):
    with visit(browser, manual, "docs/README.html") as page:
        listed = page.eval_on_selector_all(".sidebar-tree a", "links => links.map(a => a.href)")
    sources = set(ROOT.glob("docs/**/*.md")) - {ROOT / "docs/README.md"}
    pages = {manual / source.relative_to(ROOT).with_suffix(".html") for source in sources}
    assert {page.as_uri() for page in pages} <= set(listed)


def test_a_search_from_the_first_page_finds_a_page(browser, manual):
    with visit(browser, manual, "index.html") as page:
        page.wait_for_url("**/docs/README.html")
        page.fill(".sidebar-search", "thin provisioning")
        page.press(".sidebar-search", "Enter")
        page.locator("#search-results a[href*='operations/thin-provisioning']").first.click()
        sees(page, "h1", "Thin provisioning")


def test_a_search_lists_the_internals_last(browser, manual):
    with visit(browser, manual, "search.html") as page:
        page.goto(f"{page.url}?q=split+brain")
        sees(page, ".search-summary", "finished")
        found = page.eval_on_selector_all("ul.search a", "links => links.map(a => a.href)")
    is_internal = ["/docs/internals/" in address for address in found]
    is_guide = ["/docs/operations/" in address for address in found]
    assert any(is_guide)
    assert not any(is_guide[is_internal.index(True) :])


def test_diagrams_are_drawn(browser, manual):
    count = (ROOT / "docs/concepts.md").read_text().count("```mermaid")
    with visit(browser, manual, "docs/concepts.html") as page:
        widths = page.eval_on_selector_all(".diagram img", "all => all.map(i => i.naturalWidth)")
    assert len(widths) == count > 0
    assert all(widths)


def test_each_page_fits_a_phone_and_requests_nothing_from_elsewhere(browser, manual):
    too_wide = []
    with visit(browser, manual, "search.html", viewport=PHONE) as page:
        for path in sorted(set(manual.rglob("*.html")) - {manual / "index.html"}):
            page.goto(path.as_uri())
            if page.evaluate("document.documentElement.scrollWidth") > PHONE["width"]:
                too_wide.append(str(path.relative_to(manual)))
    assert not too_wide
