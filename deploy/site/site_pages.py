"""Which pages the site has, and their places in its navigation. README.md here has the rules."""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote, urlsplit

from markdown_it import MarkdownIt
from markdown_it.token import Token
from sphinx.application import Sphinx
from sphinx.config import Config

MANUAL = "docs"
INDEX = f"{MANUAL}/README.md"


@dataclass(frozen=True)
class Link:
    #: The `##` or `###` heading that the link stands under, or "".
    section: str
    page: str
    #: The first page that an earlier cell of the same table row links to, or "".
    lead: str


@dataclass(frozen=True)
class Place:
    """A list in the navigation: the pages below `parent`, under a caption if there is one."""

    parent: str
    caption: str = ""


def links_of(tree: Path, page: str) -> Iterator[Link]:
    """Yield a page's links to existing Markdown files of the tree, in their order."""
    tokens = MarkdownIt("commonmark").enable("table").parse((tree / page).read_text("utf-8"))
    section = ""
    lead = ""
    for index, token in enumerate(tokens):
        if token.type == "heading_open" and token.tag in ("h2", "h3"):
            section = tokens[index + 1].content.replace("`", "")
        if token.type == "tr_close":
            lead = ""
        targets = list(targets_of(tree, page, token))
        for target in targets:
            yield Link(section, target, lead)
        if targets and not lead and tokens[index - 1].type == "td_open":
            lead = targets[0]


def targets_of(tree: Path, page: str, token: Token) -> Iterator[str]:
    for child in token.children or ():
        address = urlsplit(str(child.attrs.get("href", "")))
        if address.scheme or address.netloc or not address.path.endswith(".md"):
            continue
        path = posixpath.join(posixpath.dirname(page), unquote(address.path))
        target = posixpath.normpath(path)
        if not target.startswith(("/", "../")) and (tree / target).is_file():
            yield target


def manual_of(tree: Path) -> list[str]:
    return sorted(str(path.relative_to(tree)) for path in (tree / MANUAL).rglob("*.md"))


def pages_of(tree: Path) -> set[str]:
    """Return the manual's pages, and every page that links lead to from there."""
    pages: set[str] = set()
    pending = manual_of(tree)
    while pending:
        page = pending.pop()
        if page not in pages:
            pages.add(page)
            pending += [link.page for link in links_of(tree, page)]
    return pages


def places_of(tree: Path) -> dict[str, Place]:
    """Return the place of each page in the navigation, in the navigation's order."""
    places: dict[str, Place] = {}
    for link in links_of(tree, INDEX):
        if link.section and link.page != INDEX:
            place = Place(link.lead) if link.lead in places else Place(INDEX, link.section)
            places.setdefault(link.page, place)
    pages = [page for page in manual_of(tree) if page != INDEX]
    for overview in filter(is_overview, pages):
        places.setdefault(overview, place_beside(overview, places))
        place_folder(tree, overview, places)
    for page in pages:
        places.setdefault(page, place_beside(page, places))
    return places


def is_overview(page: str) -> bool:
    return posixpath.basename(page) == "README.md"


def place_beside(page: str, places: dict[str, Place]) -> Place:
    """Return the group of the last page from the same folder, or else from a folder above."""
    folder = posixpath.dirname(page)
    while folder:
        for other in reversed(places):
            if posixpath.dirname(other) == folder and places[other].parent == INDEX:
                return places[other]
        folder = posixpath.dirname(folder)
    return Place(INDEX)


def place_folder(tree: Path, overview: str, places: dict[str, Place]) -> None:
    """Put the unplaced pages of a folder below its overview, first those that it links to."""
    folder = posixpath.dirname(overview)
    linked = [link.page for link in links_of(tree, overview)]
    for page in linked + manual_of(tree):
        if posixpath.dirname(page) == folder:
            places.setdefault(page, Place(overview))


def toctree(caption: str, pages: list[str]) -> str:
    options = [":hidden:", f':caption: "{caption}"'] if caption else [":hidden:"]
    entries = [f"/{page}" for page in pages]
    return "\n".join(["\n\n```{toctree}", *options, "", *entries, "```\n"])


def choose_pages(app: Sphinx, config: Config) -> None:
    """Limit the build to the site's pages, and add the navigation to them as they are read."""
    tree = Path(app.srcdir)
    config.include_patterns = sorted(pages_of(tree))
    lists: dict[Place, list[str]] = defaultdict(list)
    for page, place in places_of(tree).items():
        lists[place].append(page)

    def add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
        for place, pages in lists.items():
            if place.parent == f"{name}.md":
                source[0] += toctree(place.caption, pages)
        if not name.startswith(f"{MANUAL}/"):
            app.env.metadata[name]["orphan"] = True

    app.connect("source-read", add_navigation)


def setup(app: Sphinx) -> None:
    app.connect("config-inited", choose_pages)
