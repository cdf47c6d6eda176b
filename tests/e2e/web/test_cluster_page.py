"""The whole cluster on the page: from real daemons, and with 200 volumes in a real browser."""

import asyncio
import json
import signal

import pytest

from tests.cli import recorded
from tests.e2e.cluster.test_commands import start
from tests.e2e.web.browser import chromium, opened, sees
from tests.e2e.web.test_browser import MARKUP, look
from tests.node.http.web.clusters import COUNT, listed
from tests.node.http.web.test_server import run
from tests.support.daemon import wait_for
from tests.support.listing import ctl
from tests.support.nodes import Nodes
from tests.support.web import get, with_page


def updates(stream):
    """Yield what a page has after each update."""
    last = {}
    for message in map(json.loads, stream):
        last |= message
        if "charts" in message:
            yield last


def wait_shown(stream, condition):
    """Read the updates until the cluster fits. Return the node's own view of that moment."""

    def fits():
        last = next(stream)
        assert condition(last["cluster"]), last["cluster"]
        return last["view"]

    return wait_for(fits, 60, "the page shows the cluster")


def levels(table):
    return [(row["cells"][0], row["level"]) for row in table["rows"]]


@pytest.mark.slow
def test_page_shows_the_volumes_of_other_nodes_and_keeps_its_own_while_etcd_hangs():
    with Nodes.make(3, tls=True) as nodes:
        url = with_page(nodes["alpha"])
        alpha, _, gamma = start(nodes)
        ctl(alpha, "create", "here", "4MiB", "--nodes", "alpha,beta")
        ctl(alpha, "create", "there", "4MiB", "--nodes", "beta,gamma")
        with get(f"{url}live") as response:
            stream = updates(response)
            healthy = [("here", "ok"), ("there", "ok")]
            own = wait_shown(stream, lambda cluster: levels(cluster["volumes"]) == healthy)
            assert own["has_cluster"] and [each["name"] for each in own["volumes"]] == ["here"]

            gamma.stop()
            wait_shown(
                stream,
                lambda cluster: (
                    levels(cluster["nodes"])[0] == ("gamma", "critical")
                    and levels(cluster["volumes"]) == [("there", "degraded"), ("here", "ok")]
                ),
            )

            nodes.voters.send_signal(signal.SIGSTOP, 0, 1, 2)
            unknown = {("here", "unknown"), ("there", "unknown")}
            own = wait_shown(stream, lambda cluster: {*levels(cluster["volumes"])} == unknown)
            assert [each["level"] for each in own["volumes"][0]["replicas"]] == ["ok", "ok"]


def browse(url):
    rows = "#cluster-volumes tbody tr"
    with chromium() as browser, opened(browser, url) as page:
        sees(page, "#verdict h1", "Degraded")
        assert page.locator(".verdict").count() == 1
        assert page.title().startswith("Degraded")
        assert page.locator(rows).count() == COUNT
        assert page.locator(rows).first.get_attribute("class") == "degraded"
        assert page.locator(".volume").count() == 5
        assert page.evaluate("document.documentElement.scrollHeight") < 3000
        assert MARKUP in page.inner_text("#verdict") and not page.locator("#forged").count()
        look(page, "cluster")

        page.fill("#filter", "ALPHA vol19")
        assert page.locator(rows).count() == 5
        page.click("#cluster-volumes a:text('vol196')")
        sees(page, ".volume[data-name=vol196]")
        wait_for(lambda: page.input_value("#charted") == "vol196")
        assert page.input_value("#filter") == "ALPHA vol19"


@pytest.mark.slow
def test_page_with_200_volumes_stays_short_and_leads_to_each_of_this_node():
    reply = listed(down=("gamma",))
    reply["volumes"][0]["why"] = MARKUP

    async def read_cluster():
        return reply

    async def scenario(served):
        own = sorted(each["name"] for each in reply["volumes"] if "alpha" in each["nodes"])
        served.volumes[:] = map(recorded.volume, own)
        await asyncio.to_thread(browse, f"http://127.0.0.1:{served.port}/")

    run(scenario, read_cluster=read_cluster, timeout_s=180)
