"""The alert rules and the dashboard fit the metrics that the daemon makes of its status."""

import json
import re
import subprocess
from collections import defaultdict
from types import SimpleNamespace

import click
import pytest
from prometheus_client import generate_latest

from repl.cli.main import cli
from repl.health.finding import CAUSES
from repl.node.http.metrics import VolumeCollector
from tests.api import three
from tests.node.http import healthy
from tests.node.http.healthy import DAY_S
from tests.support.daemon import ROOT
from tests.support.web import fences_of

ALERTS = ROOT / "deploy/monitoring/alerts.yml"
DASHBOARD = json.loads((ROOT / "deploy/monitoring/dashboard.json").read_text())
PAGE = "docs/operations/monitoring.md"
DETAILS = "docs/reference/details/monitoring.md"
QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
MINUTES = 20

VOLUME = ("volumes", 0)
PEER = (*VOLUME, "peers", 0)
DAMAGE = (*VOLUME, "verify", "damage", "beta")
DAMAGED = {(*VOLUME, "verify", "differing_bytes"): 4096, (*DAMAGE, "damaged_bytes"): 4096}
BLOCKER = [{"code": "ANY"}]


def finding(cause, code=""):
    return {"level": "degraded", "cause": cause, "code": code}


def of_three(volume, *causes):
    """Return the changes that make the volume one with three replicas, in this state."""
    keys = ("role", "peers", "replicas", "failover")
    changes = {(*VOLUME, key): volume[key] for key in keys}
    return changes | {(*VOLUME, "findings"): [finding(cause) for cause in causes]}


#: What is wrong → the alerts that fire, and the changes to the status. A function takes the minute.
TROUBLES = {
    "nothing": ((), {}),
    "daemon": (("ReplDaemonDown",), {("up",): 0}),
    "split": (
        ("ReplSplitBrain",),
        {
            (*PEER, "split_brain"): True,
            (*PEER, "in_sync"): False,
            (*VOLUME, "health", "level"): "critical",
        },
    ),
    "critical": (("ReplVolumeCritical",), {(*VOLUME, "health", "level"): "critical"}),
    "schedule": (("ReplVolumeDegraded",), {(*VOLUME, "findings"): [finding("schedule")]}),
    "finding with its own alert": ((), {(*VOLUME, "findings"): [finding("backup")]}),
    "note": ((), {(*VOLUME, "findings"): [finding("link") | {"level": "ok"}]}),
    "listener": (("ReplNodeDegraded",), {("findings",): [finding("node", "ADDRESS_WAITING")]}),
    "node's finding with its own alert": ((), {("findings",): [finding("node", "CONFIG_INVALID")]}),
    "disk filling": (
        ("ReplDiskFilling",),
        {("findings",): [finding("overcommit", "DISK_FILLING")]},
    ),
    "disk nearly full": (
        ("ReplDiskNearlyFull",),
        {("findings",): [finding("overcommit", "DISK_NEARLY_FULL")]},
    ),
    "no primary": (("ReplNoPrimary",), {(*VOLUME, "serving"): False}),
    "services": (("ReplServicesBlocked",), {(*VOLUME, "services", "blockers"): BLOCKER}),
    "slow": (
        ("ReplWritesSlow",),
        {(*VOLUME, "latency", "write"): lambda minute: healthy.histogram(minute, 2.5)},
    ),
    "restarts": (("ReplWorkerRestarting",), {(*VOLUME, "worker_starts_total"): lambda m: m // 3}),
    "one restart": ((), {(*VOLUME, "worker_starts_total"): lambda m: 1 + m // 15}),
    "peer lost": (
        ("ReplRedundancyLost",),
        {(*PEER, "connection_state"): "connecting", (*VOLUME, "failover", "blockers"): BLOCKER},
    ),
    "three replicas": ((), of_three(three.primary())),
    "their secondary": ((), of_three(three.secondary())),
    "their follower": ((), of_three(three.follower())),
    "two of three": (
        ("ReplReplicaMissing",),
        of_three(three.primary(third=three.away("gamma")), "two-of-three"),
    ),
    "two of three, on the third": (
        ("ReplReplicaMissing",),
        of_three(three.joining(["alpha", "beta"]), "two-of-three"),
    ),
    "one of three": (
        ("ReplOneCopyLeft", "ReplRedundancyLost"),
        of_three(three.primary(three.away("beta"), three.away("gamma")), "one-copy", "peer-away"),
    ),
    "split from the third": (
        ("ReplSplitBrain", "ReplReplicaMissing"),
        of_three(three.primary(third=three.away("gamma", split_brain=True))),
    ),
    "short resync": ((), {(*PEER, "in_sync"): lambda minute: minute < MINUTES - 3}),
    "stalled": (
        ("ReplResyncStalled", "ReplRedundancyLost"),
        {(*PEER, "in_sync"): False, (*PEER, "resync"): {"remaining_bytes": 1, "stalled": "disk"}},
    ),
    "flapping": (
        ("ReplLinkFlapping",),
        {(*PEER, "connection_state"): lambda m: "connected" if m % 3 else "connecting"},
    ),
    "blocked": (("ReplFailoverBlocked",), {(*VOLUME, "failover", "blockers"): BLOCKER}),
    "manual failover": ((), {(*VOLUME, "failover"): None}),
    "voter": (("ReplVoterLost",), {("voters", 0, "usable"): False}),
    "differ": (("ReplReplicasDiffer",), {(*VOLUME, "verify", "differing_bytes"): 512}),
    "damaged": (("ReplReplicaDamaged",), DAMAGED),
    "lost": (("ReplDataLost",), DAMAGED | {(*VOLUME, "verify", "lost_bytes"): 4096}),
    "healed": (("ReplDamageHealed",), {(*DAMAGE, "healed_bytes"): lambda m: m // 9}),
    "healed again": (
        ("ReplDamageRepeated",),
        {(*DAMAGE, "healed_bytes"): lambda m: m // 9, (*DAMAGE, "is_repeated"): True},
    ),
    "unhealed": (("ReplReadsUnhealed",), {(*VOLUME, "read_check", "unhealed_blocks"): 1}),
    "unhealed on a former primary": (
        ("ReplChecksumMismatch",),
        {
            (*VOLUME, "role"): "secondary",
            (*VOLUME, "read_check", "unhealed_blocks"): 1,
            (*VOLUME, "findings"): [finding("damaged")],
        },
    ),
    "mismatch": (
        ("ReplChecksumMismatch",),
        {
            (*VOLUME, "read_check", "agreed_blocks"): 1,
            (*VOLUME, "findings"): [finding("checksum-mismatch")],
        },
    ),
    "corrupting disk": (
        ("ReplDiskCorrupting",),
        {
            (*VOLUME, "fitness", "corrupting_nodes"): ["alpha"],
            (*VOLUME, "findings"): [finding("disk-corrupts")],
        },
    ),
    "the peer's corrupting disk": ((), {(*VOLUME, "fitness", "corrupting_nodes"): ["beta"]}),
    "digests": (("ReplDigestsNotStored",), {(*VOLUME, "digests", "error"): "full"}),
    "overdue": (("ReplVerifyOverdue",), {(*VOLUME, "verify", "verified_s"): -56 * DAY_S}),
    "longest pause of the timer": ((), {(*VOLUME, "verify", "verified_s"): -(14 + 35 + 1) * DAY_S}),
    "never verified": ((), {(*VOLUME, "verify"): None}),
    "sectors": (
        ("ReplSectorsRepaired",),
        {(*VOLUME, "repaired_sectors", "total"): lambda m: m // 9},
    ),
    "space": (("ReplSpaceLow",), {(*VOLUME, "space", "low"): True}),
    "snapshots' space": (("ReplSnapshotSpaceLow",), {(*VOLUME, "snapshots", "low"): True}),
    "snapshots lost, and the next one taken": (
        ("ReplSnapshotsLost",),
        {(*VOLUME, "snapshots", "loss"): lambda minute: {"code": "ANY"} if minute == 2 else None},
    ),
    "snapshot damaged, and fetched again": (
        ("ReplSnapshotDamaged",),
        {(*VOLUME, "snapshots", "damaged"): lambda minute: int(minute == 2)},
    ),
    "snapshot being fetched": ((), {(*VOLUME, "snapshots", "lacking_here"): 1}),
    "backup fails": (("ReplBackupFailing",), {(*VOLUME, "backup", "failure"): {"code": "ANY"}}),
    "backup fails, and a retry succeeds": (
        (),
        {(*VOLUME, "backup", "failure"): lambda m: {"code": "ANY"} if 5 < m < 19 else None},
    ),
    "backup overdue": (("ReplBackupOverdue",), {(*VOLUME, "backup", "overdue"): {"code": "ANY"}}),
    "backup damaged": (("ReplBackupDamaged",), {(*VOLUME, "backup", "damaged"): {"code": "ANY"}}),
    "standby": ((), {(*VOLUME, "serving"): False, (*VOLUME, "standby"): {"made_at_s": -DAY_S}}),
    "old standby": (("ReplStandbyOld",), {(*VOLUME, "standby"): {"made_at_s": -2 * DAY_S}}),
    "expiry": (("ReplCertificateExpiring",), {("certificates", 0, "expires_time_s"): 29 * DAY_S}),
    "reload": (("ReplReloadFailed",), {("config", "failure"): {"code": "ANY"}}),
    "watchdog": (("ReplWatchdogUnusable",), {("watchdog", "problem"): {"code": "ANY"}}),
    "hook": (("ReplHookFailing",), {("hook", "timed_out"): lambda minute: minute // 9}),
}


def collector(status):
    return VolumeCollector(SimpleNamespace(last_status=lambda: status))


def samples(status):
    return [sample for family in collector(status).collect() for sample in family.samples]


def scraped_series(changes):
    """Return promtool's `input_series` for a node that is scraped every minute."""
    values = defaultdict(list)
    for minute in range(MINUTES + 1):
        status = healthy.status(minute) | {"up": 1}
        for (*path, key), value in changes.items():
            part = status
            for step in path:
                part = part[step]
            part[key] = value(minute) if callable(value) else value
        for name, labels, value, *_ in [("up", {}, status["up"]), *samples(status)]:
            pairs = {"job": "repl", "instance": "alpha:9790", **labels}.items()
            series = ",".join(f"{key}={json.dumps(text)}" for key, text in pairs)
            values[f"{name}{{{series}}}"].append(str(float(value)))
    return [{"series": series, "values": " ".join(each)} for series, each in values.items()]


def promtool(*arguments, text=None):
    program = ROOT / ".cache/promtool/promtool"
    assert program.exists(), "run deploy/setup/setup.sh slow"
    done = subprocess.run([program, *arguments], input=text, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def evaluate(folder, cases):
    """Run `promtool test rules`. A case is a name, changes, and each query's expected samples."""
    tests = [
        {
            "name": name,
            "interval": "1m",
            "input_series": scraped_series(changes),
            "promql_expr_test": [
                {"expr": query, "eval_time": f"{MINUTES}m", "exp_samples": expected}
                for query, expected in queries.items()
            ],
        }
        for name, changes, queries in cases
    ]
    (folder / "test.json").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": tests}))
    promtool("test", "rules", folder / "test.json")


def test_queries_name_only_metrics_and_label_values_that_exist():
    exposed = defaultdict(set)
    status = healthy.with_standby()
    status["volumes"][0]["findings"] = [finding(cause) for cause in CAUSES]
    codes = ("DISK_FILLING", "DISK_NEARLY_FULL")
    filling = status | {"findings": [finding("overcommit", code) for code in codes]}
    for sample in (*samples(status), *samples(filling)):
        exposed[sample.name] |= {*sample.labels.items(), ("instance", "")}
    variables = [variable["query"] for variable in DASHBOARD["templating"]["list"]]
    for query in [*QUERIES, *variables, *re.findall(r"expr: (.*)", ALERTS.read_text())]:
        for name, matchers in re.findall(r"\b(repl_\w+)(?:\{(.*?)\})?", query):
            assert name in exposed, query
            for label, value in re.findall(r'(\w+)[=!~]+"(.*?)"', matchers):
                if value.startswith("$") or ".*" in value:
                    assert label in dict(exposed[name]), query
                else:
                    assert {(label, each) for each in value.split("|")} <= exposed[name], query


def test_each_command_that_an_alert_advises_is_complete():
    commands = re.findall(r'next: "replctl (.*)"', ALERTS.read_text())
    assert commands
    for text in commands:
        command, words = cli, text.replace("{{ $labels.volume }}", "r0").split()
        while isinstance(command, click.Group):
            command = command.commands[words.pop(0)]
        command.make_context(text, words)  # raises for a missing or unknown argument


def test_every_alert_has_a_case_and_a_row_in_the_manual():
    rules = dict(re.findall(r"alert: (\w+).*?severity: (\w+)", ALERTS.read_text(), re.S))
    assert set(rules) == {alert for alerts, _ in TROUBLES.values() for alert in alerts}
    assert rules == dict(re.findall(r"\| `(Repl\w+)` \| (\w+) ", (ROOT / DETAILS).read_text()))


@pytest.mark.slow
def test_each_trouble_fires_exactly_its_alerts(tmp_path):
    firing = 'group by (alertname) (ALERTS{alertstate="firing"})'
    cases = [
        (name, changes, {firing: [{"labels": f'{{alertname="{a}"}}', "value": 1} for a in alerts]})
        for name, (alerts, changes) in TROUBLES.items()
    ]
    evaluate(tmp_path, cases)


@pytest.mark.slow
def test_primary_is_looked_for_in_the_whole_pair_whatever_labels_its_nodes_have(tmp_path):
    serving = {("a", "alpha"): 1, ("a", "beta"): 0, ("b", "gamma"): 0, ("b", "delta"): 0}
    series = [
        {
            "series": f'repl_volume_serving{{job="repl",volume="r0",cluster="{cluster}",'
            f'instance="{node}",rack="{node}"}}',
            "values": f"{value}x{MINUTES}",
        }
        for (cluster, node), value in serving.items()
    ]
    query = {
        "expr": 'count by (cluster) (ALERTS{alertname="ReplNoPrimary",alertstate="firing"})',
        "eval_time": f"{MINUTES}m",
        "exp_samples": [{"labels": '{cluster="b"}', "value": 1}],
    }
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [query]}]
    (tmp_path / "test.json").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": tests}))
    promtool("test", "rules", tmp_path / "test.json")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slow_node", "limited_cluster", "fires"),
    [
        pytest.param("beta", "a", False, id="forwarded writes wait for a limit"),
        pytest.param("beta", "b", True, id="forwarded writes are slow for another reason"),
        pytest.param("alpha", "a", True, id="the primary is slow beside its limit"),
    ],
)
def test_only_the_wait_for_a_limit_excuses_slow_writes(tmp_path, slow_node, limited_cluster, fires):
    """alpha is the primary of cluster a, and beta forwards to it. Cluster b has an r0 too."""

    def series(name, cluster, node, values, more=""):
        labels = f'job="repl",volume="r0",cluster="{cluster}",instance="{node}"{more}'
        return {"series": f"repl_volume_{name}{{{labels}}}", "values": f"{values}x{MINUTES}"}

    inputs = []
    for cluster, node, serving in (("a", "alpha", 1), ("a", "beta", 0), ("b", "gamma", 1)):
        waits = "0+60" if serving and cluster == limited_cluster else "7"
        inputs.append(series("serving", cluster, node, serving))
        inputs.append(series("limit_wait_seconds_total", cluster, node, waits))
    for bound, counts in (("1.0", "0"), ("2.5", "0+30"), ("+Inf", "0+30")):
        bucket = f',op="write",le="{bound}"'
        inputs.append(series("request_duration_seconds_bucket", "a", slow_node, counts, bucket))
    query = {
        "expr": 'count(ALERTS{alertname="ReplWritesSlow",alertstate="firing"})',
        "eval_time": f"{MINUTES}m",
        "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
    }
    tests = [{"interval": "1m", "input_series": inputs, "promql_expr_test": [query]}]
    (tmp_path / "test.json").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": tests}))
    promtool("test", "rules", tmp_path / "test.json")


@pytest.mark.slow
def test_each_query_of_the_dashboard_gives_a_number(tmp_path):
    def filled(query):
        return re.sub(r"\$\w+", ".+", query.replace("$__rate_interval", "5m"))

    # The comparison drops NaN.
    queries = {
        f"group(({filled(query)}) >= 0)": [{"labels": "{}", "value": 1}] for query in QUERIES
    }
    evaluate(tmp_path, [("dashboard", {}, queries)])


@pytest.mark.slow
def test_promtool_accepts_the_metrics_and_the_manuals_configuration(tmp_path):
    promtool("check", "metrics", text=generate_latest(collector(healthy.status())).decode())
    (fence,) = fences_of(PAGE, "Collect metrics", "yaml")
    (tmp_path / "prometheus.yml").write_text(fence.replace("/usr/share/repl", f"{ROOT}/deploy"))
    promtool("check", "config", "--lint-fatal", tmp_path / "prometheus.yml")
