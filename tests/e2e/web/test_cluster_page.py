"""The whole cluster on the page: from real daemons, and with 200 volumes in a real browser."""

import asyncio
import json
import re
import signal
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest

from repl.node.http.web import cluster as web_cluster
from tests.cli import recorded
from tests.e2e.cluster.test_commands import first_read, start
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


@pytest.mark.slow
def test_node_without_a_replica_shows_a_volume_whole_and_a_dead_machine_once(tmp_path):
    store = ("[stores.far]", f'url = "{tmp_path / "store"}"')
    with Nodes.make(3, tls=True, cluster=store) as nodes, chromium() as browser:
        url = with_page(nodes["alpha"])
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "db", "4MiB", "--nodes", "beta,gamma", "resync_rate_limit=50MB/s")
        ctl(alpha, "create", "logs", "4MiB", "--nodes", "alpha,gamma")
        ctl(alpha, "snapshot", "create", "db", "first")
        ctl(beta, "backup", "init", "far", "--no-key")
        with opened(browser, url) as page:
            sees(page, "h1", "Healthy")
            look(page, "two-healthy")

            page.click("#volumes a:text('db')")
            sees(page, "#snapshots tbody", "first")
            sees(page, "#settings tbody.ok", "resync_rate_limit")
            sees(page, "#backups .empty", "far")
            ctl(beta, "backup", "create", "db", "far")
            (backup,) = ctl(beta, "backup", "list", "far")["backups"]
            sees(page, "#backups tbody", backup["id"])
            for node in ("beta", "gamma"):
                sees(page, "#usage tbody.ok", node)
            first_read([beta, gamma], "db")
            sees(page, "figure:first-child .ticks", "B/s")
            look(page, "two-volume")

            page.go_back()
            gamma.kill()
            sees(page, "#nodes tbody.critical", "gamma")
            wait_for(lambda: page.locator("#volumes tbody.degraded").count() == 2, 60)
            wait_for(lambda: page.locator("#verdict dt").all_inner_texts() == ["Next"], 60)
            look(page, "two-degraded")

            page.click("#volumes a:text('db')")
            sees(page, "#status .headline.degraded")
            assert page.locator("#status > .lines dt").all_inner_texts() == ["Why", "Next"]
            look(page, "two-volume-degraded")
            beta.kill()
            sees(page, "#status .failure")
            sees(page, "#details.outdated")
            sees(page, "#status .headline.critical")
            look(page, "two-volume-unanswered")


# From here on, the server is real and its data is recorded.

ROWS = "#volumes tbody"


@pytest.fixture
def browse():
    """Return a function that runs `steps(page, served, etcd)` on the page of a recorded cluster."""

    def in_browser(steps, served, etcd):
        with chromium() as browser, opened(browser, f"http://127.0.0.1:{served.port}/") as page:
            steps(page, served, etcd)

    def browse(steps, reply):
        etcd = SimpleNamespace(reply=reply)

        async def read_cluster():
            while etcd.reply is None:
                await asyncio.sleep(0.05)
            return etcd.reply

        async def scenario(served):
            served.volumes[:] = [recorded.volume("vol000"), recorded.volume("vol004")]
            await asyncio.to_thread(in_browser, steps, served, etcd)

        run(scenario, read_cluster=read_cluster, timeout_s=180)

    return browse


def bytes_in(cell):
    number, unit = cell.split()
    return float(number) * {"MiB": 1 << 20, "GiB": 1 << 30}[unit]


def names(page):
    return page.locator("#volumes a").all_inner_texts()


@pytest.mark.slow
def test_page_claims_nothing_while_it_loads_and_then_shows_each_thing_once(browse, monkeypatch):
    monkeypatch.setattr(web_cluster, "OVERDUE_S", 600)

    def steps(page, _served, etcd):
        sees(page, "#volumes .placeholder")
        assert not re.search(
            r"\bNo(ne)?\b", page.inner_text("#nodes") + page.inner_text("#volumes")
        )
        look(page, "loading")
        etcd.reply = listed()
        sees(page, "h1", "Healthy")
        titles = [each.split()[0] for each in page.locator("h2:visible").all_inner_texts()]
        assert titles == ["Nodes", "Volumes", "Recent"]
        assert page.locator("main :text-is('vol000'):visible").count() == 1
        look(page, "many-healthy")

    browse(steps, None)


@pytest.mark.slow
def test_200_volumes_have_the_trouble_first_and_can_be_searched_and_sorted(browse):
    def steps(page, _served, _etcd):
        sees(page, "#verdict h1", "Degraded")
        assert page.title().startswith("Degraded")
        # Each further step of the advice has an empty label.
        assert "".join(page.locator("#verdict dt").all_inner_texts()) == "Next"
        assert page.locator(ROWS).first.get_attribute("class") == "degraded"
        assert page.evaluate("document.documentElement.scrollHeight") < 2000
        look(page, "many-degraded")

        page.click("#volumes .unfold")
        assert page.locator(ROWS).count() == COUNT
        page.click("#volumes button:text-is('Used')")
        used = [
            bytes_in(each) for each in page.locator("#volumes [data-head=Used]").all_inner_texts()
        ]
        assert used == sorted(used, reverse=True)
        page.click("#volumes button:text-is('Volume')")
        page.fill("#filter", "PRIMARY:alpha vol19")
        assert names(page) == ["vol192", "vol196"]

        page.click("#volumes a:text('vol196')")
        sees(page, "#status h1", "vol196")
        page.go_back()
        sees(page, "#volumes a")
        assert names(page) == ["vol192", "vol196"]

    browse(steps, listed(down=("gamma",)))


@pytest.mark.slow
def test_each_of_several_steps_has_a_line_of_its_own(browse):
    def steps(page, _served, _etcd):
        sees(page, "#verdict dd")
        assert page.locator("#verdict dd").all_inner_texts() == ["wait (briefly)", "or give up"]

    reply = listed()
    reply["volumes"][0] |= {
        "level": "critical",
        "why": "x",
        "next": "wait   (briefly)   or give up",
    }
    browse(steps, reply)


@pytest.mark.slow
def test_without_etcd_the_page_says_so_and_still_knows_its_own_volumes(browse):
    def steps(page, _served, _etcd):
        sees(page, "#verdict", "no answer")
        assert page.locator(f"{ROWS}.ok a").all_inner_texts() == ["vol000", "vol004"]
        assert page.locator(f"{ROWS}:not(.ok):not(.unknown)").count() == 0
        look(page, "no-etcd")

    browse(steps, listed() | {"stale": "no answer"})


@pytest.mark.slow
def test_each_list_of_a_volume_loads_and_fails_by_itself_and_keeps_text_as_text(browse):
    def steps(page, served, _etcd):
        replicas = served.replicas
        replicas.hanging = {"backup-list"}
        sees(page, "#verdict", MARKUP)
        page.click("#volumes a:text('vol001')")
        sees(page, "#snapshots tbody", "hourly-12")
        sees(page, "#backups .placeholder")
        replicas.hanging = set()
        sees(page, "#backups h3", "offsite")
        sees(page, "figure:first-child .ticks", "B/s")
        look(page, "volume")

        replicas.results["backup-list"]["stores"][1] = {"name": "nas", "error": {"what": MARKUP}}
        replicas.results["snapshots"]["snapshots"][-1]["name"] = MARKUP
        replicas.results["settings"]["settings"][-1]["text"] = MARKUP
        replicas.nodes.reverse()
        replicas.changed["backup"]["last_id"] = "newer"
        for part in ("#backups .failure", "#snapshots", "#settings"):
            sees(page, part, MARKUP)
        sees(page, "#backups h3", "offsite")
        assert not page.locator("main img, #forged").count()
        look(page, "volume-markup")

        replicas.nodes = []
        page.goto(f"{page.url.partition('#')[0]}#{urlencode({'volume': MARKUP})}")
        sees(page, "#status .failure", MARKUP)
        assert not page.locator("main img, #forged").count()
        look(page, "volume-unknown")

    reply = listed()
    reply["volumes"][0] |= {"level": "degraded", "why": MARKUP}
    browse(steps, reply)


@pytest.mark.slow
def test_page_shows_each_path_and_the_cause_of_a_failure_as_text(browse):
    working = {
        "peer": "beta",
        "address": "10.0.0.2:7790",
        "state": "up",
        "volumes": ["vol000", "vol004"],
        "why": "",
        "is_flapping": False,
        "recovers_in_s": None,
        "ping_bytes": 0,
    }
    address = "[fd00:1111:2222:3333:4444:5555:6666:2]:7790"
    dead = working | {"address": address, "state": "down", "volumes": [], "why": MARKUP}

    def steps(page, served, _etcd):
        served.paths[:] = [dead, working]
        sees(page, "#paths tbody.ok", "vol004")
        sees(page, "#paths tbody.degraded", address)
        sees(page, "#verdict", MARKUP)
        assert not page.locator("#forged").count()
        look(page, "paths")

    browse(steps, listed())
