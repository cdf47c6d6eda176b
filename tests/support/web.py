"""Real nodes with a web page, metrics or a hook, and plain HTTP requests to them."""

import json
import re
import urllib.request

from prometheus_client.parser import text_string_to_metric_families

from tests.e2e.readme_blocks import section_of
from tests.support.daemon import PORTS, ROOT

TIMEOUT_S = 30


def configure(node, *node_lines, tables=""):
    """Write the node's configuration with these further lines of `[node]`, and further tables."""
    text = node.config_text().replace("[node]\n", "\n".join(["[node]", *node_lines, ""]))
    node.write_config(f"{text}\n{tables}")


def with_page(node, *node_lines, tables=""):
    """Like `configure`, with the page on a free port. Return its address."""
    port = PORTS.take()
    configure(node, f'web = "127.0.0.1:{port}"', *node_lines, tables=tables)
    return f"http://127.0.0.1:{port}/"


def get(url, headers=None, context=None):
    """Return the open response. No proxy is used. Raises HTTPError."""
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    request = urllib.request.Request(url, headers=headers or {})
    return urllib.request.build_opener(*handlers).open(request, timeout=TIMEOUT_S)


def first_view(url, **options):
    with get(f"{url}live", **options) as stream:
        return json.loads(stream.readline())["view"]


def samples_of(text):
    """Return (name, label values in the order of their names...) → value."""
    return {
        (sample.name, *(value for _, value in sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def fences_of(page, heading, language):
    """Return the code blocks of one language in a section of the manual."""
    text = section_of((ROOT / page).read_text(), heading)
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.M | re.S)
