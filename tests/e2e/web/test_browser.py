"""The page in a real browser, against real nodes.

With `REPL_SCREENSHOTS=DIR`, each state is saved there for desktop and phone, light and dark.
"""

import os
import socket
from pathlib import Path

import pytest

from repl.link import preamble
from tests.e2e.replication.test_split_brain import write, write_apart
from tests.e2e.web.browser import DESKTOP, PHONE, chromium, opened, sees
from tests.support.certificates import make_certificates
from tests.support.daemon import VolumeSpec, wait_for
from tests.support.etcd import Voters
from tests.support.ledger_client import RestingClient
from tests.support.pair import Pair
from tests.support.web import with_page

pytestmark = pytest.mark.slow

MARKUP = '<img src=x onerror="document.title=1"><b id="forged">&amp;</b>' + "w" * 60
TOKEN = "0123456789abcdef0123"


@pytest.fixture
def browser():
    with chromium() as browser:
        yield browser


def look(page, state):
    """Check that the page fits each screen, and follows the colour scheme."""
    backgrounds = set()
    for screen, viewport in (("phone", PHONE), ("desktop", DESKTOP)):
        page.set_viewport_size(viewport)
        for scheme in ("dark", "light"):
            page.emulate_media(color_scheme=scheme)
            assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"]
            backgrounds.add(page.evaluate("getComputedStyle(document.body).backgroundColor"))
            if folder := os.environ.get("REPL_SCREENSHOTS"):
                path = Path(folder) / f"{state}-{screen}-{scheme}.png"
                page.screenshot(path=path, full_page=True)
    assert len(backgrounds) == 2


def test_page_follows_a_failover_and_the_resync_after_it(browser, ledger):
    with Voters.make() as voters, Pair.make() as pair:
        alpha, beta = pair.nodes
        voters.serve(pair, lease_s=2)
        urls = [with_page(node) for node in pair.nodes]
        pair.start()
        alpha.wait_primary()
        with (
            opened(browser, urls[0]) as at_alpha,
            opened(browser, urls[1]) as at_beta,
            RestingClient(
                ledger, [alpha.uri(), beta.uri()], depth=1, flush_every=9, reconnect=True
            ),
        ):
            for page in (at_alpha, at_beta):
                sees(page, "h1", "Healthy")
                sees(page, ".machine.primary", "alpha")
                sees(page, ".witness .ok", "3 of 3")
            look(at_alpha, "pair-healthy")
            for page in (at_alpha, at_beta):
                page.click("#volumes a:text('r0')")
            for series in range(3):
                sees(at_alpha, f"figure:last-child .legend .series-{series} dd", "s")
            sees(at_beta, "figure:first-child .empty", "alpha")
            sees(at_beta, "#usage tbody.ok", "beta")
            assert "no-cluster" not in alpha.log_text()
            look(at_alpha, "pair-volume")
            for page in (at_alpha, at_beta):
                page.go_back()

            beta.ctl_ok("resync", "r0", "limit", "100kB/s")
            voters.kill(0)
            alpha.kill()
            sees(at_alpha, "#notice", "alpha")
            look(at_alpha, "lost")
            sees(at_beta, ".machine.primary", "beta")
            sees(at_beta, ".machine.unreachable", "alpha")
            sees(at_beta, ".witness .degraded", "2 of 3")
            at_beta.click("#events .unfold")
            sees(at_beta, "#events", "CLAIM_GRANTED")
            look(at_beta, "failed-over")
            for page in (at_alpha, at_beta):
                page.click("#volumes a:text('r0')")
            sees(at_beta, "[data-node=alpha]", "MiB")

            voters.start(0)
            alpha.start()
            sees(at_beta, ".progress", "to alpha")
            sees(at_alpha, ".progress", "from beta")
            assert not at_alpha.inner_text("#notice")
            wait_for(lambda: float(at_beta.get_attribute("progress", "value")) > 0)
            look(at_beta, "resyncing")

            beta.ctl_ok("resync", "r0", "limit", "1GB/s")
            sees(at_beta, "#status .headline.ok")
            assert at_beta.locator("progress").count() == 0

            beta.ctl_ok("verify", "r0", "--rate", "1MB/s", "--background")
            for page in (at_alpha, at_beta):
                sees(page, ".progress", "Verify")
            look(at_beta, "verifying")


def test_page_shows_a_lost_peer_and_then_a_split_brain_with_the_next_command(browser, ledger):
    with Pair.make((VolumeSpec("archive"), VolumeSpec("r0")), counted=True) as pair:
        url = with_page(pair.alpha)
        pair.start_in_sync(pair.alpha, ("r0",))
        write(pair.alpha, ledger, range(100))
        with opened(browser, url) as page:
            pair.wire.part()
            sees(page, "h1", "Degraded")
            sees(page, ".wire.degraded")
            look(page, "degraded")

            write_apart(pair, pair.wire, ledger)
            sees(page, "h1", "Critical")
            sees(page, ".wire.critical", "split-brain")
            sees(page, "#verdict code", "replctl splitbrain")
            assert page.locator("#volumes a").all_inner_texts() == ["r0", "archive"]
            assert page.title().startswith("Critical")
            look(page, "split-brain")

            # An update must not take the selection from an operator who is copying the command.
            command = page.locator("#verdict code").first
            command.click()
            updates = page.inner_text("#about")
            wait_for(lambda: page.inner_text("#about") != updates)
            assert page.evaluate("getSelection().toString()") == command.inner_text()

        with opened(browser, f"{url}#volume=r0") as fresh:
            sees(fresh, "figure:first-child .ticks", "B/s")  # the writes from before it was opened
            fresh.goto(f"{url}#volume=archive")
            sees(fresh, "figure:first-child .empty")


def test_page_notices_a_frozen_daemon_and_keeps_a_peers_text_as_text(browser, pair):
    url = with_page(pair.alpha)
    with socket.create_server(("127.0.0.1", pair.beta.peer_port)) as fake_beta:
        fake_beta.settimeout(30)
        pair.alpha.start()

        def refuse_once():
            with fake_beta.accept()[0] as call:
                call.sendall(preamble.encode_refusal("unknown-volume", MARKUP))
                while call.recv(4096):
                    pass
            return "forged" in pair.alpha.ctl_ok("events")

        wait_for(refuse_once)
        with opened(browser, url) as page:
            sees(page, "#events", MARKUP)
            assert page.locator("main img, #forged").count() == 0
            look(page, "markup")

            pair.alpha.freeze()
            sees(page, "[data-connection=lost] #notice .notice")
            pair.alpha.thaw()
            sees(page, "[data-connection=live]")


def test_page_works_over_https_with_the_token_as_password(browser, pair):
    folder = make_certificates(pair.folder / "tls", "alpha")
    (folder / "token").write_text(TOKEN)
    files = {"web_certificate": "alpha.crt", "web_key": "alpha.key", "web_token_file": "token"}
    url = with_page(pair.alpha, *(f'{key} = "{folder / name}"' for key, name in files.items()))
    pair.alpha.start()
    options = {
        "http_credentials": {"username": "x", "password": TOKEN},
        "ignore_https_errors": True,
    }
    with opened(browser, url.replace("http:", "https:"), **options) as page:
        sees(page, "[data-connection=live] #node", "alpha")
