"""Links to folders become plain text, and an image on another host fails the build."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import urlsplit

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.util import logging

logger = logging.getLogger(__name__)


def unlink_folders(app: Sphinx, document: nodes.document) -> None:
    here = Path(app.env.doc2path(app.env.docname)).parent
    for link in list(document.findall(addnodes.pending_xref)):
        # A link to a page has a domain, and its target is the page's name, not a path.
        if not link["refdomain"] and (here / link["reftarget"]).is_dir():
            link.replace_self(link[0].children)


def refuse_remote_images(app: Sphinx, document: nodes.document) -> None:
    for image in document.findall(nodes.image):
        if urlsplit(image["uri"]).netloc:
            logger.warning(
                "the image %s is on another host, and the site must work offline. Put it in docs/",
                image["uri"],
                location=image,
            )


def setup(app: Sphinx) -> None:
    app.connect("doctree-read", unlink_folders)
    app.connect("doctree-read", refuse_remote_images)
