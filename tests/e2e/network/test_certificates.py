"""Certificates of running nodes: warnings, refused files, and the manual's ways to replace them."""

import json
import shutil
import subprocess

import pytest

from tests.e2e.readme_blocks import NODES, steps_in
from tests.e2e.site import blank_site
from tests.support.certificates import (
    issue,
    make_authority,
    make_certificates,
    make_released_certificates,
)
from tests.support.daemon import wait_for

slow = pytest.mark.slow
PAIR_PAGE = "docs/operations/without-etcd.md"
PAIR_DETAILS = "docs/reference/details/without-etcd.md"


def problems(node):
    found = node.status()["certificates"]
    return {each["use"]: each["problem"]["code"] for each in found if each["problem"]}


def events(node):
    return [each["code"] for each in json.loads(node.ctl_ok("--json", "events"))["events"]]


def start(pair, folder):
    for node in pair.nodes:
        node.tls_folder = shutil.copytree(folder, pair.folder / f"tls-{node.name}")
        node.write_config()
    pair.start_in_sync(primary=pair.alpha)


def reconnect(pair):
    pair.beta.ctl_ok("disconnect", "r0")
    pair.alpha.wait_alone()
    pair.beta.ctl_ok("connect", "r0")
    pair.wait_in_sync()


@pytest.mark.covers("field/expiring-certificate")
def test_expiry_is_warned_of_until_a_whole_new_certificate_is_loaded(pair, tmp_path):
    folder = make_certificates(tmp_path / "pki", "alpha", "beta")
    issue(folder, "alpha", days=29)
    issue(folder, "beta", days=31)
    start(pair, folder)
    alpha = pair.alpha
    assert (problems(alpha), problems(pair.beta)) == ({"node": "CERTIFICATE_EXPIRING"}, {})
    assert alpha.status()["health"]["level"] == "degraded"
    checked = json.loads(alpha.ctl_ok("--json", "config", "check", str(alpha.config_path)))
    assert any("alpha.crt" in each for each in checked["warnings"])

    issue(folder, "alpha", days=99)
    shutil.copy(folder / "alpha.key", alpha.tls_folder)
    assert alpha.ctl("config", "reload").returncode != 0
    reconnect(pair)
    shutil.copy(folder / "alpha.crt", alpha.tls_folder)
    alpha.ctl_ok("config", "reload")
    assert problems(alpha) == {}
    assert {"CERTIFICATE_EXPIRING", "CERTIFICATE_CHANGED"} <= set(events(alpha))


@slow
def test_authority_client_and_floating_address_are_warned_of(pair, tmp_path):
    folder = make_certificates(make_authority(tmp_path / "pki", days_left=10), "alpha", "beta")
    alpha = pair.alpha
    alpha.ctl_ok("tls", "client", str(folder), "backup")
    alpha.nbd_options = ('tls = "required"',)
    start(pair, folder)
    uri = f"nbds://127.0.0.1:{alpha.nbd_port}/r0?tls-certificates={folder}/backup"
    subprocess.run(["nbdinfo", "--size", uri], check=True)
    assert problems(alpha) == dict.fromkeys(
        ("node", "authority", "nbd-client"), "CERTIFICATE_EXPIRING"
    )

    # A new CA under other paths reaches the TLS proxies too.
    alpha.tls_folder = make_certificates(tmp_path / "new", "alpha")
    alpha.ctl_ok("tls", "client", str(alpha.tls_folder), "backup")
    alpha.write_config()
    alpha.ctl_ok("config", "reload")
    assert subprocess.run(["nbdinfo", "--size", uri]).returncode != 0
    subprocess.run(["nbdinfo", "--size", uri.replace("/pki/", "/new/")], check=True)
    assert problems(alpha) == {}

    alpha.write_config(alpha.config_text() + 'start = ["ip:10.0.0.9/24"]\n')
    checked = json.loads(alpha.ctl_ok("--json", "config", "check", str(alpha.config_path)))
    assert any("--host alpha=10.0.0.9" in each for each in checked["warnings"])


@slow
def test_pinned_peer_is_renewed_with_two_pins(pair, tmp_path):
    folder = make_certificates(tmp_path / "pki", "alpha", "beta")
    alpha, beta = pair.nodes

    def pin(*values):
        line = f"[peers.alpha]\nfingerprint = {json.dumps(values)}"
        beta.write_config(beta.config_text().replace("[peers.alpha]", line))
        beta.ctl_ok("config", "reload")

    start(pair, folder)
    old = alpha.status()["certificates"][0]["fingerprint"]
    new = json.loads(alpha.ctl_ok("--json", "tls", "renew", str(folder)))["fingerprints"]["alpha"]
    pin(old, new)
    reconnect(pair)
    for name in ("alpha.crt", "alpha.key"):
        shutil.copy(folder / name, alpha.tls_folder)
    reconnect(pair)
    pin(new)
    reconnect(pair)


@pytest.fixture
def site():
    with blank_site() as site:
        yield site


def disconnects(site):
    found = [site.client(name).events(None, None, follow=False) for name in NODES]
    ends = ("PEER_DISCONNECTED", "DAEMON_STOPPED")
    return {each["time_s"] for events in found for each in events if each["code"] in ends}


def run_without_a_disconnect(site, step):
    """Run a step, and afterwards prove that the nodes can still make a new connection."""
    before = disconnects(site)
    site.run(step.node, step.text)
    assert disconnects(site) <= before
    site.run("beta", "replctl disconnect r0; replctl connect r0")
    for name in ("beta", "alpha"):
        site.run(name, "replctl wait r0 --for in-sync --timeout 60")
    assert disconnects(site) - before


def fingerprints(site):
    found = [site.status(name)["certificates"] for name in NODES]
    return {each["fingerprint"] for certificates in found for each in certificates}


def set_up_pair(site, folder):
    """Install the pair of the manual, with certificates of the last release."""
    make_released_certificates(folder, *NODES)
    site.run("witness", f"cp -a {folder} /srv/pki")
    for step in steps_in(PAIR_PAGE, "Set up two nodes"):
        if step.kind == "file":
            name = step.node
            tls = f'certificate = "{name}.crt"\nkey = "{name}.key"\nauthority = "ca.crt"'
            site.run(
                name,
                f"mkdir -p /etc/repl /srv/repl; cp {folder}/{name}.* {folder}/ca.crt /etc/repl\n"
                f"cat >{step.path} <<'EOF'\n{step.text}\n[tls]\n{tls}\nEOF\n"
                f"repld --config {step.path} 2>>/var/log/repld.log &",
            )
    for name in NODES:
        wait_for(
            lambda name=name: '"in_sync": true' in json.dumps(site.status(name)), what="in sync"
        )
    site.run("alpha", "replctl promote r0")


@slow
@pytest.mark.covers("field/authority-rollover")
def test_manual_renews_and_changes_the_authority_of_a_pair(site):
    set_up_pair(site, site.folder / "pki")
    old = fingerprints(site)
    for step in steps_in(PAIR_DETAILS, "Renew a certificate", "Change the CA"):
        run_without_a_disconnect(site, step)
    assert not old & fingerprints(site)
    for name in NODES:
        site.run(name, f"cd /etc/repl; openssl verify -x509_strict -CAfile ca.crt {name}.crt")


@slow
def test_manual_moves_a_node_to_a_new_address(site):
    set_up_pair(site, site.folder / "pki")
    *reloads, last = steps_in(PAIR_DETAILS, "Move a node to a new address")
    for step in reloads:
        run_without_a_disconnect(site, step)
    site.run(last.node, last.text)
    site.run("alpha", "ss -Htn state established dst 10.0.0.4 | grep :7790")


@slow
def test_manual_renews_and_changes_the_authorities_of_a_cluster(site):
    site.follow("README.md")
    site.wait_as_in_readme()
    old = fingerprints(site)
    assert len(old) == 6
    for step in steps_in("docs/operations/security.md", "Certificates"):
        run_without_a_disconnect(site, step)
        site.wait_renewed()
    assert not old & fingerprints(site)
    site.power_off("alpha")
    site.run("beta", "replctl wait r0 --for primary --timeout 60")
