"""The link and a resource, with captured output in place of Pacemaker's tools."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from repl.api.commands import COMMANDS
from repl.api.placeholders import stopped_volume, unanswered_volume, unknown_volume
from repl.core.model.failover import PacemakerRequest
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.pacemaker import fencer, link, resource, stops, tools
from repl.node.supervisor.pacemaker.output import PacemakerError
from tests.node.supervisor.pacemaker.captures import captured
from tests.node.supervisor.services.test_runner import in_loop

EMPTY, FENCED = captured("history-empty"), captured("history-fenced")
#: The same fencings, as a node with another clock lists them.
MERGED = captured("history-fenced", (" 09:29:", " 09:31:"))


class Worker:
    """The part of a `WorkerProcess` that the link uses."""

    pid, why_stopped, is_responsive = 1, None, False

    def __init__(self, name):
        self.name, self.watchers = name, []
        self.arbiter_calls = self
        self.volume = unknown_volume(name, 1, ["beta"])

    def use_pacemaker(self, serve):
        self.serve_pacemaker = serve

    def last_volume(self):
        return self.volume

    def show(self, volume):
        self.volume = volume
        for watcher in self.watchers:
            watcher()

    def report(self, role, score, **fields):
        fields = {"role": role, "disk_state": "up-to-date", **fields}
        failover = {"score": score, "blockers": []}
        self.show(unknown_volume(self.name, 1, ["beta"]) | fields | {"failover": failover})


class Cluster:
    """The link of alpha with two volumes, and what the tools print."""

    def __init__(self):
        self.history, self.node, self.summary = EMPTY, captured("node-running"), captured("summary")
        self.devices = captured("devices", ('<item name="device">power</item>', ""))
        self.attributes, self.writes, self.events = {}, [], []
        self.reads, self.reboots, self.reboot_error = 0, 0, ""
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.workers = {name: Worker(name) for name in ("r0", "r1")}
        config = SimpleNamespace(
            node=SimpleNamespace(name="alpha"),
            volumes={name: SimpleNamespace(peers=("beta",)) for name in self.workers},
            timeouts=SimpleNamespace(worker_timeout_s=0),
        )
        self.link = link.PacemakerLink(
            "alpha", self.emit, lambda _volume, *event, **fields: self.emit(*event, **fields)
        )
        for worker in self.workers.values():
            self.link.add(config, worker, None)
        self.resources = self.link.resources

    def emit(self, code, _text, **_fields):
        self.events.append(code)

    async def run(self, command, *_timeout_s, **_options):
        options = dict(word.partition("=")[::2] for word in command[1:])
        if "--history" in options:
            history, self.reads = self.history, self.reads + 1
            await self.may_answer.wait()
            return history
        if "--scope" in options:
            return "<crm_config/>"
        if "--reboot" in options:
            self.reboots += 1
            if self.reboot_error:
                raise PacemakerError(self.reboot_error)
            return ""
        if command[0] != "attrd_updater":
            return {"cibadmin": self.node, "crm_mon": self.summary}.get(command[0], self.devices)
        values = self.attributes.setdefault(options["--name"], {})
        if "--query" not in options:
            values["alpha"] = options.get("--update", "")
            self.writes.append((options["--name"], values["alpha"], "--private" in options))
        return "".join(f'name="" host="{node}" value="{text}"\n' for node, text in values.items())

    def ask(self, volume="r0", **fields):
        view = asyncio.get_running_loop().create_future()
        self.workers[volume].serve_pacemaker(PacemakerRequest(1, "beta", **fields), view.set_result)
        return view

    async def act(self, action, is_wanted=True, **args):
        args = {"resource": "r0", "node": "alpha", **args}
        command = COMMANDS[f"pacemaker-{action}"](**args)
        given = {"stop": (), "monitor": (command,)}.get(action, (command, lambda: is_wanted))
        result = await getattr(self.resources["r0"], action)(*given)
        await settle()
        return result["state"]


async def settle():
    for _ in range(10):
        await asyncio.sleep(0)


@pytest.fixture
def cluster(monkeypatch):
    @contextlib.asynccontextmanager
    async def running():
        made = Cluster()
        monkeypatch.setattr(tools, "run", made.run)
        yield made
        await made.link.close()

    return running


@pytest.mark.parametrize(
    ("steps", "counts"),
    [
        ([(EMPTY, "running"), (FENCED, "fenced"), (FENCED, "fenced")], [0, 1, 1]),
        ([(FENCED, "fenced"), (FENCED, "fenced")], [0, 0]),
        ([(EMPTY, "running"), (FENCED, "lost"), (FENCED, "fenced")], [0, 0, 1]),
        ([(EMPTY, "running"), (captured("history-failing"), "fenced")], [0, 0]),
        ([(FENCED, "running"), (EMPTY, "running"), (FENCED, "fenced")], [0, 0, 0]),
        ([(FENCED, "running"), (MERGED, "running"), (MERGED, "lost")], [0, 0, 0]),
    ],
    ids=["fenced", "before-the-start", "late-cib", "failed", "cleaned-and-back", "merged"],
)
@in_loop
async def test_fencing_counts_once_and_only_if_the_peer_is_down(cluster, steps, counts):
    async with cluster() as c:
        seen = []
        for c.history, state in steps:
            c.node = captured(f"node-{state}")
            seen.append((await c.ask()).stops)
        assert seen == counts


@in_loop
async def test_doubtful_fencing_bars_arming_until_it_is_discarded(cluster, monkeypatch):
    async with cluster() as c:
        await c.ask()
        c.history = FENCED
        assert (await c.ask()).is_fencing
        monkeypatch.setattr(stops, "CONFIRM_WITHIN_S", -1)
        assert not (await c.ask()).is_fencing
        c.node = captured("node-fenced")
        assert (await c.ask()).stops == 0


AWAY = ('in_ccm="true" crmd="online"', 'in_ccm="false" crmd="offline"')


@pytest.mark.parametrize(
    ("node", "args", "count"),
    [
        (captured("node-stopped"), {}, 1),
        (captured("node-stopped"), {"stopped_on": "witness betamax"}, 0),
        (captured("node-stopped"), {"is_wanted": False}, 0),
        (captured("node-stopped"), {"resource": "another"}, 0),
        (captured("node-stopped", AWAY), {}, 0),
        (captured("node-stop-failed"), {}, 0),
        (captured("node-running"), {}, 0),
    ],
    ids=["stopped", "elsewhere", "caller-gone", "unknown", "assumed", "failed", "not-in-the-cib"],
)
@in_loop
async def test_notification_counts_once_and_only_for_a_true_stop(
    cluster, monkeypatch, node, args, count
):
    monkeypatch.setattr(resource, "CIB_PAUSE_S", 0)
    async with cluster() as c:
        c.node = node
        for _ in range(2):
            with contextlib.suppress(Refused):
                await c.act("notify", **{"stopped_on": "alpha beta", **args})
        assert [(await c.ask(volume)).stops for volume in ("r0", "r1")] == [count, 0]


@in_loop
async def test_requests_share_a_read_only_if_it_begins_after_them(cluster):
    async with cluster() as c:
        await asyncio.gather(c.ask("r0"), c.ask("r1"))
        assert c.reads == 1
        c.may_answer.clear()
        early = c.ask("r0")
        await settle()
        c.history, c.node = FENCED, captured("node-fenced")
        late = c.ask("r1")
        c.may_answer.set()
        assert ((await early).stops, (await late).stops) == (0, 1)


@in_loop
async def test_outage_is_an_error_and_one_event(cluster):
    async with cluster() as c:
        c.history = captured("history-down")
        assert (await c.ask()).error and (await c.ask()).error
        c.history = EMPTY
        assert not (await c.ask()).error
        assert c.events == ["ARBITER_UNREACHABLE", "ARBITER_REACHABLE"]


@in_loop
async def test_notes_are_private_repaired_and_withdrawn(cluster):
    async with cluster() as c:
        values = c.attributes["repl-notes"] = {"beta": "r0=yes:1&r1=%1B[2J", "witness": "r1=no:1"}
        views = await asyncio.gather(c.ask("r0", note="ask:1"), c.ask("r1", note="ask:2"))
        assert [view.note for view in views] == ["yes:1", ""]
        await c.ask(note="ask:1")
        assert c.writes == [("repl-notes", "r0=ask:1&r1=ask:2", True)]
        del values["alpha"]
        await c.ask(note="ask:1")
        await c.ask(note="ask:1")
        assert values["alpha"] == "r0=ask:1&r1=ask:2"
        c.workers["r1"].pid = None
        c.workers["r1"].report("secondary", None)
        await settle()
        assert values["alpha"] == "r0=ask:1"
    assert values["alpha"] == ""


FENCING_OFF = ('stonith-enabled="true"', 'stonith-enabled="false"')
UNMANAGED = ('managed="true"', 'managed="false"')
NO_QUORUM = ('with_quorum="true"', 'with_quorum="false"')


@pytest.mark.parametrize(
    ("changes", "history", "reboots", "events"),
    [
        ([], EMPTY, 1, ["FENCING_REQUESTED"]),
        ([], captured("history-failing"), 0, []),
        ([FENCING_OFF], EMPTY, 0, ["FENCING_FAILED"]),
        ([UNMANAGED], EMPTY, 0, ["FENCING_FAILED"]),
        ([NO_QUORUM], EMPTY, 0, ["FENCING_FAILED"]),
        ([NO_QUORUM, ('policy="stop"', 'policy="ignore"')], EMPTY, 1, ["FENCING_REQUESTED"]),
    ],
    ids=["allowed", "under-way", "off", "maintenance", "no-quorum", "quorum-ignored"],
)
@in_loop
async def test_peer_is_fenced_once_and_only_where_pacemaker_would(
    cluster, changes, history, reboots, events
):
    async with cluster() as c:
        c.summary, c.history = captured("summary", *changes), history
        await c.act("monitor")
        assert (await c.ask(fence=True)).is_fencing
        await settle()
        await c.ask(fence=True)
        await settle()
        assert (c.reboots, c.events) == (reboots, events)


@in_loop
async def test_failed_fencing_is_repeated_while_it_is_wanted(cluster, monkeypatch):
    monkeypatch.setattr(fencer, "BACKOFF_FIRST_S", 0)
    async with cluster() as c:
        c.reboot_error = "no route to the power switch"
        await c.act("monitor")
        for fence in (True, True, False, False):
            await c.ask(fence=fence)
            await settle()
        assert c.events == ["FENCING_REQUESTED", "FENCING_FAILED"] * 2


@pytest.mark.parametrize(
    ("changes", "codes"),
    [
        ([], []),
        ([FENCING_OFF], ["FENCING_OFF"]),
        ([('stonith-enabled="true"', 'fencing-enabled="false"')], ["FENCING_OFF"]),
        ([("stonith:fence_lab", "ocf:heartbeat:Dummy")], ["NO_FENCE_DEVICE"]),
        ([UNMANAGED], ["NOT_MANAGED"]),
        ([('<node name="beta"', '<node name="b.example"')], ["PEER_NOT_IN_CLUSTER"]),
    ],
)
@in_loop
async def test_blockers_name_what_the_cluster_lacks(cluster, changes, codes):
    async with cluster() as c:
        c.summary = captured("summary", *changes)

        def blockers(name):
            return [each.code for each in c.link.blockers(name)]

        await c.act("monitor")
        assert blockers("r0") == codes
        assert blockers("r1")[0] == "NOT_MANAGED"


@in_loop
async def test_score_follows_the_core_and_is_written_only_if_it_differs(cluster):
    async with cluster() as c:
        worker = c.workers["r0"]
        worker.report("primary", 10000)
        await c.act("monitor", probe=True)
        await c.act("monitor")
        worker.show(unanswered_volume(worker.volume, ReplError("", code="WORKER_SILENT")))
        await settle()
        c.attributes.clear()
        await c.act("monitor")
        worker.report("secondary", 1000)
        await settle()
        worker.show(stopped_volume("r0", 1, [], ReplError("", code="VOLUME_STOPPED")))
        await settle()
        assert c.writes == [("master-r0", each, False) for each in ("10000", "10000", "1000", "")]


def problem(code):
    return {"problem": ReplError("what", code=code).to_json(), "disk_state": "diskless"}


@pytest.mark.parametrize(
    ("role", "then", "at_first", "after_the_grace"),
    [
        ("primary", {"frozen": True, "serving": False}, "primary", "primary"),
        ("primary", {"disk_state": "failed"}, "failed-primary", "failed-primary"),
        ("secondary", {"disk_state": "failed"}, "secondary", "secondary"),
        ("primary", {"role": "secondary", "resume_pending": True}, "primary", "failed-primary"),
        (
            "primary",
            {"role": "secondary", **problem("BACKING_IN_USE")},
            "primary",
            "failed-primary",
        ),
        ("secondary", problem("WORKER_SILENT"), "secondary", "failed-secondary"),
        ("secondary", problem("BACKING_MISSING"), "failed-secondary", "failed-secondary"),
    ],
)
@in_loop
async def test_monitor_raises_no_alarm_for_what_passes(
    cluster, monkeypatch, role, then, at_first, after_the_grace
):
    for grace_s, state in ((600, at_first), (-1, after_the_grace)):
        monkeypatch.setattr(resource, "RESTART_GRACE_S", grace_s)
        async with cluster() as c:
            c.workers["r0"].report(role, 10000)
            c.workers["r0"].report(**{"role": role, "score": 10000, **then})
            assert await c.act("monitor") == state


@in_loop
async def test_primary_that_gives_way_fails_its_monitor_and_has_no_score_meanwhile(cluster):
    async with cluster() as c:
        for gives_way, state, score in (
            (False, "primary", "10000"),
            (True, "failed-primary", ""),
            (False, "primary", "10000"),
        ):
            fitness = {"gives_way": gives_way, "withdrawn": False, "ailments": []}
            c.workers["r0"].report("primary", 10000, fitness=fitness)
            assert await c.act("monitor") == state
            assert c.attributes["master-r0"]["alpha"] == score
