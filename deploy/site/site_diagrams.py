"""Draw each `mermaid` block as an SVG file, so that a browser needs no script to show it."""

from __future__ import annotations

import hashlib
from pathlib import Path

import mermaidx
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util import logging
from sphinx.util.osutil import relative_uri

logger = logging.getLogger(__name__)


def draw_diagrams(app: Sphinx, document: nodes.document, page: str) -> None:
    for block in list(document.findall(nodes.literal_block)):
        if block.get("language") != "mermaid":
            continue
        source = block.astext()
        try:
            drawing = mermaidx.render(source).svg()
        except RuntimeError as error:
            logger.warning("this diagram cannot be drawn: %s", error, location=block)
            continue
        name = f"_images/diagram-{hashlib.sha256(source.encode()).hexdigest()[:12]}.svg"
        file = Path(app.outdir, name)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(drawing, "utf-8")
        address = relative_uri(app.builder.get_target_uri(page), name)
        # The link opens it at full size, for a narrow screen.
        markup = f'<a class="diagram" href="{address}"><img src="{address}" alt="A diagram"></a>'
        block.replace_self(nodes.raw("", markup, format="html"))


def setup(app: Sphinx) -> None:
    app.connect("doctree-resolved", draw_diagrams)
