"""The page, the metrics and the hook of real nodes, as the manual sets them up."""

import contextlib
import http.client
import json
import socket
import ssl
import subprocess
from urllib.error import HTTPError

import pytest

from repl.node.http.web.server import PAGES_MAX
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support import libnbd
from tests.support.certificates import make_certificates
from tests.support.daemon import PORTS, wait_for
from tests.support.ledger_client import LedgerClient
from tests.support.web import configure, fences_of, first_view, get, samples_of, with_page

PAGE = "docs/operations/monitoring.md"


def node_lines(fence, replacements):
    for old, new in replacements.items():
        fence = fence.replace(old, str(new))
    return fence.removeprefix("[node]\n")


def test_requests_reach_the_histograms_the_charts_and_the_manuals_hook(pair, tmp_path):
    (metrics_fence,) = fences_of(PAGE, "Collect metrics", "toml")
    (hook_fence,) = fences_of(PAGE, "Run a command on events", "toml")
    (script,) = fences_of(PAGE, "Run a command on events", "sh")
    mails, program, port = tmp_path / "mails", tmp_path / "notify", PORTS.take()
    program.write_text(script.replace("\n", f'\nmail() {{ echo "$2: $(cat)" >>{mails}; }}\n', 1))
    program.chmod(0o755)
    hook = hook_fence.replace("/usr/local/bin/repl-notify", str(program))
    url = with_page(pair.alpha, node_lines(metrics_fence, {"9790": port}), tables=hook)
    pair.start_in_sync(pair.alpha)
    wait_for(lambda: "alpha r0: ROLE_PRIMARY: " in mails.read_text())

    def has_counted():
        with get(f"http://127.0.0.1:{port}/metrics") as answer:
            found = samples_of(answer.read().decode())
        name = "repl_volume_request_duration_seconds_count"
        assert [found[name, op, "r0"] for op in ("write", "read", "flush", "other")] == [5, 3, 1, 1]
        # A write that Python takes over from the lane before its acknowledgement is not timed.
        assert 0 < found["repl_volume_peer_duration_seconds_count", "r0"] <= 5
        assert 0 < found["repl_volume_request_duration_seconds_sum", "write", "r0"] < 600
        assert found["repl_volume_sync_duration_seconds_sum", "r0"] > 0
        assert found["repl_verify_completed_timestamp_seconds", "r0"] > 0
        return found["repl_hook_runs_total", "succeeded"]

    with get(f"{url}live") as stream:
        points = (
            p for line in stream for p in json.loads(line).get("charts", {}).get("points", ())
        )
        next(points)
        client = libnbd.load().NBD()
        client.connect_uri(pair.alpha.uri())
        for block in range(5):
            client.pwrite(b"x" * 4096, block * 4096)
        for _ in range(3):
            client.pread(4096, 0)
        client.zero(4096, 0)
        client.flush()
        client.shutdown()
        pair.alpha.ctl_ok("verify", "r0")
        wait_for(has_counted)
        wait_for(lambda: next(points)[2] > 0, what="a point with written bytes")


@pytest.mark.slow
def test_hundred_pages_and_a_hook_that_hangs_are_logged_and_disturb_no_client(pair, ledger):
    hook = '[hook]\ncommand = ["/bin/sleep", "600"]\nseverity = "info"\ntimeout_s = 1'
    url = with_page(pair.alpha, tables=hook)
    pair.start_in_sync(pair.alpha)
    with contextlib.ExitStack() as pages, LedgerClient(ledger, pair.alpha.uri()) as client:
        statuses = []
        for _ in range(100):
            try:
                statuses.append(pages.enter_context(get(f"{url}live")).status)
            except HTTPError as refusal:
                statuses.append(refusal.status)
        assert statuses == [200] * PAGES_MAX + [503] * (100 - PAGES_MAX)
        wait_for(lambda: "HOOK_FAILED" in pair.alpha.log_text())
        client.wait_acknowledged(2000)
        assert pair.alpha.status()["health"]["level"] == "ok"
    assert_no_error_reached(client)
    assert client.connection_losses == []
    pair.alpha.wait_logged("WEB_CROWDED")
    assert_promises_kept(pair, pair.alpha, ledger)
    with get(f"{url}live"):
        assert pair.alpha.stop() == 0
    assert "Traceback" not in pair.alpha.log_text()


def test_busy_port_is_named_and_a_reload_turns_the_page_on_protects_it_and_turns_it_off(pair):
    node, port = pair.alpha, PORTS.take()
    folder = make_certificates(pair.folder / "etc", "alpha")
    here = {"9791": port, "0.0.0.0": "127.0.0.1", "/tls/": "/", "/etc/repl": folder}
    plain, protected = (
        node_lines(fence, here) for fence in fences_of(PAGE, "The web page", "toml")
    )
    (make_token,) = (node_lines(fence, here) for fence in fences_of(PAGE, "The web page", "sh"))
    node.start()
    worker = node.wait_open()["worker_pid"]

    configure(node, plain)
    with socket.create_server(("127.0.0.1", port)):
        assert node.ctl("config", "reload").returncode != 0
    node.wait_logged(f"127.0.0.1:{port}")
    node.ctl_ok("config", "reload")
    assert first_view(f"http://127.0.0.1:{port}/")["node"] == "alpha"

    url, context = (
        f"https://127.0.0.1:{port}/",
        ssl.create_default_context(cafile=folder / "ca.crt"),
    )

    def renew_token():
        subprocess.run(make_token, shell=True, check=True)
        node.ctl_ok("config", "reload")
        return {"Authorization": f"Bearer {(folder / 'web.token').read_text().strip()}"}

    configure(node, protected)
    old = renew_token()
    with get(f"{url}live", old, context) as stream:
        new = renew_token()
        stream.read()
    with pytest.raises(HTTPError, match="401"):
        get(url, old, context)

    with get(f"{url}live", new, context) as stream:
        configure(node)
        node.ctl_ok("config", "reload")
        with contextlib.suppress(ConnectionError, ssl.SSLError, http.client.IncompleteRead):
            stream.read()
    with pytest.raises(OSError, match="refused"):
        get(url, new, context)
    assert node.worker_pid() == worker


@pytest.mark.slow
def test_busy_port_at_the_start_delays_only_the_page(pair):
    node, port = pair.alpha, PORTS.take()
    configure(node, f'web = "127.0.0.1:{port}"')
    with socket.create_server(("127.0.0.1", port)):
        pair.start_in_sync(primary=node)
        check = node.ctl("status", "--check")
        assert check.returncode == 10 and "[node] web" in check.stdout
        node.wait_logged(f"127.0.0.1:{port}")
    wait_for(lambda: not any(each["waiting"] for each in node.status()["listeners"]))
    wait_for(lambda: node.ctl("status", "--check").returncode == 0)
    assert first_view(f"http://127.0.0.1:{port}/")["node"] == "alpha"
