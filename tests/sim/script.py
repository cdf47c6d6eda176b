"""Scripted conversations: one command or expectation a line, run on the simulated world.

    start alpha beta            the processes start (`fresh NODE unknown` before: not known zeroes;
                                `fresh NODE new-id`: as on another disk)
    catalogue NODE… new|created     from their next start on, an entry gives the volume its id
    stop NODE | crash NODE      a clean stop | SIGKILL of the worker
    kill NODE                   SIGKILL of the whole daemon
    power [all|some|none] NODE… the machines lose power, and of the unsynced sectors what is said
    freeze NODE | thaw NODE     SIGSTOP | SIGCONT
    cut | connect               break the link and keep it down | let it be made again
    hold NODE commits|syncs|transfers|reads|zeroings|link     nothing of that kind goes on there
                                                              until `release NODE`
    full NODE | room NODE       no block can be added to its backing | there is room again
    fail NODE syncs|writes|reads    the disk refuses to, until the process is started again
    save NODE | restore NODE    take an image of both disks | put it back on a stopped node
    roll-back NODE              put back only the backing of that image
    geometry FIELD=SIZE…        the sizes of the whole script, where they differ from `Geometry`'s
    NODE grow SIZE
    NODE write|zero|trim OFFSET LENGTH vN   NODE flush fN       (fua: `write! …`)
    NODE read OFFSET LENGTH rN              answered only with what was promised
    NODE promote [--peer-dead NODE] [--lose-data] [--accept-half-copied]
    NODE demote [hand-over] | NODE adopt | NODE vanish-client | NODE resolve KEPT-NODE
    NODE continue | NODE compare | NODE discard
    lane NODE…                  their next processes have the lane
    lane-off NODE               an operator turns its lane off
    hold NODE ring              the disk operations of its lane hang, and those of Python do not
    hold NODE payloads          its lane gets only the header of a client's write
    ask                         alone = "ask" for processes that start from now on
    watch 3s                    the disk timeout for processes that start from now on
    sick NODE slow|probes|service|supervisor | well NODE    an ailment begins | all end
    sick NODE thin|short                                    its disk is over-committed | nearly full
    heal NODE N                 reads have healed so many blocks of its replica
    rest NODE | hint NODE 2s    its supervisor allows a rest | says how long the peer may be dead
    eager BYTES                 a primary writes without receipts while at most so much is marked
    engine NODE… [lease=S] [prefer=NODE] [outage=S] | manual NODE…    from their next daemon on
    etcd PATH NODE…             what happens to their requests: a value of `arbiter.Path`
    etcd wipe | etcd save       the arbiter loses its data | a backup is taken
    etcd restart                all voters are stopped and started
    etcd restore [HOW]          it is put back: a value of `arbiter_log.Restore`, or else as files
    etcd writes|compactions|elections N     its log grows by so many of these
    etcd no-position NODE [N]   the next N measurements of its position fail there, or all
    pacemaker NODE… [lease=S]   the same with Pacemaker; `etcd PATH` is then the way to it
    crm manage on|off | crm switch on|off   whether it promotes and reports stops | can fence
    crm promote NODE | crm stopped NODE | crm fence NODE [2s]   (reported after that time)
    NODE pause | NODE resume    `replctl failover pause|resume`
    lie                         an operator's next vouching is wrong: two primaries are his doing
    run 2s | count              let time pass | count resync bytes from zero again
    expect …                    let time pass, at most 20 s, until it is so
    require …                   the same, and it is a violation of liveness if it does not come true
    expect not …                it is not so now

What can be expected: `ack vN`, `granted`, `refused CODE`, `NODE role R`, `NODE disk STATE`,
`NODE phase PHASE`, `NODE members a,b`, `NODE holds OFFSET LENGTH vN|zero`,
`NODE hole OFFSET LENGTH`, `NODE dirty BYTES`, `NODE down`, `NODE ails CODE|no`,
`NODE in-doubt yes|no`, `NODE rests yes|no`, `NODE can-hand-over yes|no` (`switch` needs that),
`NODE names NODE,…|none` (as corrupting), `NODE fork first|later` (of the volume's backups),
`NODE in-lane N` (requests and frames), `NODE carried N` (by this process's lane, to their end),
`handshake RULE`, `said TEXT`, `equal`, `resync bytes <= N`, `NODE intents N`,
`NODE shows-differing BYTES` (in a split-brain), `NODE blocker CODE`, `claim NODE|none` (in the
arbiter's record), `ready` (in sync, with a primary and without a failover blocker).
`tests/sim/forwarding/script.py` adds the lines for clients on both nodes.

    python -m tests.sim.script FILE…             run these; say which line does not come true
    python -m tests.sim.script --rewrite FILE…   make such lines say what happens instead

A line that was rewritten is what the code does, not what it should do: read the difference.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from repl.core import queries
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import FailoverPolicy
from repl.core.model.growth import GrowOrder
from repl.core.model.placement import Placement
from repl.core.model.verdict import Verdict
from repl.core.replication import eager
from repl.messages.wording.reasons import reason
from tests.sim import arbiter, failover, growth_work
from tests.sim.arbiter_log import Restore
from tests.sim.client import Client, Load
from tests.sim.disk import DataDisk, Loss, Operation, SectorDisk
from tests.sim.forwarding import script as forwarding
from tests.sim.geometry import Geometry, applied
from tests.sim.lane.habits import Habits
from tests.sim.ledger import Op, OpKind, sector_bytes
from tests.sim.node import Node, with_engine
from tests.sim.violation import Rule, Violation
from tests.sim.world import World

EXPECT_S = 20.0
CATALOGUE_VOLUME_ID = 77
_HOLDABLE = ("commits", "syncs", "transfers", "reads", "zeroings", "payloads", "ring")
_AILMENTS = {
    "slow": ("delay_s", 1.5),
    "probes": ("fails_probes", True),
    "service": ("has_failed_service", True),
    "supervisor": ("is_supervisor_stopped", True),
    "thin": ("is_thin", True),
    "short": ("is_short", True),
}


class ScriptError(AssertionError):
    """A line of a script did not come true."""


class NotSo(ScriptError):
    """An expectation that did not come true; everything else went well."""


class Script:
    """One script and its world."""

    def __init__(self, path: Path, geometry: Geometry | None = None) -> None:
        self.path = path
        self.world = World(1, geometry, verbose=True)
        # What comes between a frozen node and its peer is in the script, to be read.
        self.world.sheltered = True
        self.clients: dict[str, Client] = {}
        self.ops: dict[str, Op] = {}
        self.verdicts: list[Verdict] = []
        self._saved: dict[str, tuple[DataDisk, SectorDisk, int]] = {}
        self._made: set[str] = set()
        self._backup = 0
        self._said_from = 0
        self._shakes_from = 0

    def run(self) -> None:
        """Run every line; raise `ScriptError` with the line and what happened before it."""
        self.play(*self.path.read_text().splitlines())

    def play(self, *lines: str) -> None:
        """Run these lines in the script's world."""
        for number, raw in enumerate(lines, 1):
            self._run_line(number, raw)

    def rewritten(self) -> str:
        """Run every line; return the script with what happens in place of what was expected."""
        lines = []
        for number, raw in enumerate(self.path.read_text().splitlines(), 1):
            try:
                self._run_line(number, raw)
            except NotSo as error:
                line, hash_sign, comment = raw.partition("#")
                words = self._observed(line.split()[1:], error)
                spaces = line[len(line.rstrip()) :] if hash_sign else ""
                raw = f"expect {' '.join(words)}{spaces}{hash_sign}{comment}"
            lines.append(raw)
        return "\n".join(lines) + "\n"

    def _run_line(self, number: int, raw: str) -> None:
        line = raw.split("#")[0].strip()
        if not line:
            return
        self.world.say("script", line)
        try:
            self._line(line.split())
        except AssertionError as error:
            trace = "\n".join(self.world.log[-60:])
            text = f"{self.path.name}:{number}: {line}: {error or 'not so'}\n{trace}"
            kind = NotSo if type(error) is NotSo else ScriptError
            raise kind(text) from error

    def _line(self, words: list[str]) -> None:
        if words[0] == "expect":
            self._expect(words[1:])
        elif words[0] == "require":
            try:
                self._expect(words[1:])
            except NotSo as error:
                raise Violation(Rule.LIVENESS, str(error)) from None
        elif words[0] in forwarding.VERBS:
            forwarding.event(self, words[0], words[1:])
        elif forwarding.is_client(words[0]):
            forwarding.order(self, words[0], words[1], words[2:])
        elif words[0] == "geometry":
            pass  # `_geometry` has read it
        elif words[0] == "etcd":
            self._arbiter_event(words[1], words[2:])
        elif words[0] == "crm":
            self._pacemaker_event(words[1], words[2:])
        elif words[0] in ("engine", "pacemaker", "manual"):
            self._configure(words[0], words[1:])
        elif words[0] in self.world.nodes:
            self._order(self.world.nodes[words[0]], words[1], words[2:])
        else:
            self._event(words[0], words[1:])

    # Events.

    def _event(self, verb: str, words: list[str]) -> None:
        world = self.world
        loss = Loss.ALL
        if verb == "power" and words[0] in [known.value for known in Loss]:
            loss = Loss(words.pop(0))
        nodes = [world.nodes[word] for word in words if word in world.nodes]
        if verb == "run":
            self._run(float(words[0].rstrip("s")))
        elif verb == "lie":
            world.excuse("the script lets an operator lie")
        elif verb == "ask":
            world.alone_asks = True
        elif verb == "watch":
            world.timeouts = replace(world.timeouts, disk_timeout_s=float(words[0].rstrip("s")))
        elif verb == "eager":
            eager.EAGER_BYTES_MAX = _size(words[0])  # `applied` puts the old value back
        elif verb == "rest":
            for node in nodes:
                node.turn(partial(node.core.rest.allow, True))
        elif verb == "hint":
            nodes[0].turn(partial(nodes[0].core.rest.on_hint, float(words[1].rstrip("s"))))
        elif verb == "count":
            world.resync_bytes = 0
        elif verb == "cut":
            world.network.cut = True
            world.network.reset()
            self._run(0.4)
        elif verb == "connect":
            world.network.cut = False
            self._shakes_from = len(world.log)
        else:
            for node in nodes:
                self._node_event(verb, node, words, loss)

    def _configure(self, verb: str, words: list[str]) -> None:
        options = dict(word.split("=") for word in words if "=" in word)
        policy = with_engine(float(options.get("lease", 2.0)), options.get("prefer", ""))
        policy = replace(policy, serve_after_outage_s=float(options.get("outage", 0)))
        policies = {"engine": policy, "pacemaker": failover.with_pacemaker(policy)}
        for name in (word for word in words if "=" not in word):
            self.world.nodes[name].configured = policies.get(verb, FailoverPolicy())

    def _pacemaker_event(self, verb: str, words: list[str]) -> None:
        pacemaker, nodes = self.world.pacemaker, self.world.nodes
        if verb == "promote":
            self.verdicts = pacemaker.promote(nodes[words[0]], attempts=100)
        elif verb == "fence":
            pacemaker.fence(nodes[words[0]], float(words[1].rstrip("s")) if words[1:] else 0.1)
            self._run(0.02)
        elif verb == "stopped":
            pacemaker.report_stop(nodes[words[0]])
        elif verb == "switch":
            pacemaker.can_fence = words == ["on"]
        else:
            assert verb == "manage", verb
            pacemaker.is_managing = words == ["on"]

    def _arbiter_event(self, verb: str, words: list[str]) -> None:
        register = self.world.register
        if verb == "wipe":
            register.wipe()
        elif verb == "restart":
            register.restart()
        elif verb == "save":
            self._backup = len(register.history) - 1
        elif verb == "restore":
            how = Restore(words[0]) if words else Restore.FILES
            if register.is_undetectable(self._backup, how) and not self.world.excuses:
                raise ScriptError("no node could notice this restore")
            register.restore(self._backup, how)
        elif verb == "writes":
            register.log = register.log.after_writes(int(words[0]))
        elif verb == "compactions":
            register.log = register.log.after_idle_entries(int(words[0]))
        elif verb == "elections":
            for _ in range(int(words[0])):
                register.log = register.log.after_election()
        elif verb == "no-position":
            register.failing_measurements[words[0]] = int(words[1]) if words[1:] else math.inf
        else:
            for name in words:
                register.set_path(name, arbiter.Path(verb))

    def _run(self, seconds: float) -> None:
        self.world.clock.run_until(self.world.clock.now_s + seconds)

    def _node_event(self, verb: str, node: Node, words: list[str], loss: Loss) -> None:
        world = self.world
        if verb == "fresh":
            if "new-id" in words:
                world.new_identity(node)
            node.make_metadata(known_zeroes="unknown" not in words)
            self._made.add(node.name)
        elif verb == "catalogue":
            node.placement = Placement(may_create="new" in words, volume_id=CATALOGUE_VOLUME_ID)
        elif verb == "lane":
            node.lane_habits = Habits()
        elif verb == "lane-off":
            node.lane.is_enabled = False
        elif verb == "image":
            node.data.write(int(words[1]), sector_bytes(999, int(words[1]) // 512))
            node.data.sync()
        elif verb == "start":
            if node.name not in self._made:
                node.make_metadata(known_zeroes=True)
                self._made.add(node.name)
            self._shakes_from = len(world.log)
            node.data.mend()
            node.start()
        elif verb in ("crash", "kill"):
            node.crash()
            if verb == "kill":
                node.end_daemon()
            self._run(0.02)
        elif verb == "stop":
            node.stop()
            self.until(lambda: not node.running)
        elif verb == "freeze":
            node.backlog.frozen = True
        elif verb == "thaw":
            node.backlog.thaw()
        elif verb in ("full", "room"):
            node.full = verb == "full"
        elif verb == "sick":
            setattr(node.health, *_AILMENTS[words[1]])
        elif verb == "heal":
            node.health.healed_blocks += int(words[1])
        elif verb == "well":
            node.health.heal()
        elif verb == "power":
            node.lose_power(loss, world.dice.disks)
        elif verb == "fail":
            node.data.failing.add(Operation(words[1].removesuffix("s")))
        else:
            self._hold_or_save(verb, node, words)

    def _hold_or_save(self, verb: str, node: Node, words: list[str]) -> None:
        network = self.world.network
        if verb == "hold":
            if words[1] == "link":
                network.hold(node.name)
            else:
                assert words[1] in _HOLDABLE, words[1]
                node.held.add(words[1])
        elif verb == "release":
            network.release(node.name)
            node.release()
        elif verb == "save":
            self._saved[node.name] = (*node.take_image(), node.node_id)
        elif verb == "restore":
            assert not node.running
            node.data, node.meta, node.node_id = self._saved.pop(node.name)
            node.last_known = None
            self.world.fencing.on_restored(node)
            node.end_daemon()
            self.world.copy_lost(node)
        elif verb == "roll-back":
            assert not node.running
            node.data, node.is_tampered = self._saved.pop(node.name)[0], True
            self.world.copy_lost(node)
        else:
            raise ScriptError(f"unknown command {verb!r}")

    # Orders.

    def _order(self, node: Node, verb: str, words: list[str]) -> None:
        volume = node.volume
        assert volume is not None, f"{node.name} is not running"
        if verb == "promote":
            request = PromoteRequest(
                peer_dead=node.peer if "--peer-dead" in words else "",
                lose_data="--lose-data" in words,
                accept_half_copied="--accept-half-copied" in words,
            )
            self.verdicts.clear()
            node.promote(request, self.verdicts.append)
        elif verb == "demote":
            self.verdicts.clear()
            node.demote(self.verdicts.append, hand_over_by="uid 0" if words else "")
        elif verb == "adopt":
            self.verdicts.clear()
            node.adopt(self.verdicts.append)
        elif verb == "resolve":
            self.verdicts = self.world.lines.resolve(node, self.world.nodes[words[0]])
        elif verb == "continue":
            self.verdicts.clear()
            self.world.let_go_on(node, self.verdicts.append)
        elif verb in ("pause", "resume"):
            self.verdicts.clear()
            node.pause_failover(verb == "pause", self.verdicts.append)
        elif verb == "grow":
            self.verdicts = growth_work.order(node, GrowOrder(_size(words[0])))
        elif verb == "discard":
            node.discard()
        elif verb == "compare":
            self.world.compare_all(node)
        elif verb == "vanish-client":
            self.clients.pop(node.name).leave()
        else:
            self._client_order(node, verb, words)

    def new_op(self, verb: str, words: list[str]) -> Op:
        """Return the request of a line, and remember it under its label."""
        fua = verb.endswith("!")
        kind = OpKind(verb.rstrip("!"))
        label = words[-1]
        number = int(label[1:])
        if kind is OpKind.FLUSH:
            op = Op(10_000 + number, kind, 0, 0, False)
        else:
            op = Op(number, kind, _size(words[0]), _size(words[1]), fua)
        self.ops[label] = op
        return op

    def _client_order(self, node: Node, verb: str, words: list[str]) -> None:
        op = self.new_op(verb, words)
        client = self.clients.get(node.name)
        if client is None or client.node is None:
            client = self.clients[node.name] = Client(self.world, Load())
            self.until(lambda: node.serving and not node.ghosts)
            client.attach_to(node)
        client.submit(op)

    # Expectations.

    def _expect(self, words: list[str]) -> None:
        if words[0] == "not":
            holds = self._condition(words[1:])
            if holds():
                raise NotSo("it is so")
        else:
            self.until(self._condition(words))

    def until(self, condition: Callable[[], bool]) -> None:
        """Let time pass until the condition holds."""
        clock = self.world.clock
        if not clock.run_until(clock.now_s + EXPECT_S, condition):
            raise NotSo("it did not come true")

    def _observed(self, words: list[str], error: NotSo) -> list[str]:
        """What is so, in the words of an expectation that is not."""
        if words[0] == "not":
            return words[1:]
        if words[0] in ("granted", "refused"):
            if not self.verdicts:
                raise error
            verdict = self.verdicts[0]
            return ["granted"] if verdict.ok else ["refused", verdict.code]
        if words[0] == "handshake":
            rules = self._handshake_rules()
            return ["handshake", rules[-1]] if rules else ["not", *words]
        if words[0] == "resync":
            return [*words[:3], str(self.world.resync_bytes)]
        if words[0] in self.world.nodes and words[1] in _VALUES:
            node = self.world.nodes[words[0]]
            return [words[0], words[1], _VALUES[words[1]](node)]
        return ["not", *words]

    def _condition(self, words: list[str]) -> Callable[[], bool]:
        world = self.world
        what = words[0]
        if forwarding.is_client(what):
            return forwarding.condition(self.clients[what], words[1:])
        if what == "ack":
            op = self.ops[words[1]]
            return lambda: op.acked
        if what == "ready":
            return lambda: world.established() and failover.is_ready(world)
        if what == "claim":
            wanted = 0 if words[1] == "none" else world.nodes[words[1]].node_id
            return lambda: arbiter.claimant(world.register.value) == wanted
        if what == "granted":
            return lambda: bool(self.verdicts) and self.verdicts[0].ok
        if what == "refused":
            return lambda: bool(self.verdicts) and self.verdicts[0].code == words[1]
        if what == "equal":
            return lambda: world.alpha.data.image == world.beta.data.image
        if what == "handshake":
            return lambda: words[1] in self._handshake_rules()
        if what == "said":
            return lambda: self._said(" ".join(words[1:]), 0)
        if what == "resync":
            limit = _size(words[3])
            return lambda: world.resync_bytes <= limit
        return self._node_condition(world.nodes[what], words[1], words[2:])

    def _handshake_rules(self) -> list[str]:
        """Return the rule of each handshake since the last start or connect.

        A repeated refusal is only a line of the log, so the pattern comes from its template.
        """
        line = re.escape(reason("handshake", peer="PEER", rule="RULE", decision="").why)
        pattern = line.replace("PEER", r"\w+").replace("RULE", r"([\w-]+)")
        return re.findall(pattern, "\n".join(self.world.log[self._shakes_from :]))

    def _said(self, text: str, start: int) -> bool:
        said = [line for line in self.world.log[start:] if " script " not in line]
        return any(text in line for line in said)

    def _node_condition(self, node: Node, what: str, words: list[str]) -> Callable[[], bool]:
        if what == "down":
            return lambda: not node.running
        if what == "holds":
            return lambda: _holds(node, words)
        if what == "hole":
            start, length = _size(words[0]), _size(words[1])
            return lambda: node.data.hole_end(start) >= start + length
        assert node.running, f"{node.name} is not running"
        if what == "blocker":
            return lambda: words[0] in failover.blockers(node)
        wanted = words[0]
        if what in ("dirty", "shows-differing"):
            wanted = str(_size(wanted))
        elif what == "members":
            wanted = ",".join(sorted(wanted.split(",")))
        value = _VALUES[what]
        return lambda: node.volume is not None and value(node) == wanted


def _members(node: Node) -> str:
    generation = node.core.state.commits.stored.generation
    return ",".join(sorted(node.world.names_of(generation.members)))


def _fork(node: Node) -> str:
    stored = node.core.state.commits.stored
    return "first" if stored.line.id == stored.volume_id else "later"


#: What a node shows, by the word of the expectation.
_VALUES: dict[str, Callable[[Node], str]] = {
    "role": lambda node: node.core.state.role_text,
    "disk": lambda node: node.core.state.disk_state_text,
    "ails": lambda node: (
        ",".join(each.code for each in node.core.state.health.report.ailments) or "no"
    ),
    "rests": lambda node: "yes" if node.core.is_resting else "no",
    "in-doubt": lambda node: "yes" if node.core.status()["fitness"]["in_doubt"] else "no",
    "can-hand-over": lambda node: "yes" if node.core.status()["fitness"]["can_hand_over"] else "no",
    "names": lambda node: ",".join(sorted(node.core.parts.fitness.corruption.nodes())) or "none",
    "phase": lambda node: node.core.state.peers[node.peer].phase.value,
    "members": _members,
    "fork": _fork,
    **forwarding.VALUES,
    "in-lane": lambda node: str(node.lane.stepped.held),
    "carried": lambda node: str(node.lane.carried),
    "intents": lambda node: str(node.core.maps.intents.count),
    "dirty": lambda node: str(node.core.maps.dirty[node.peer].set_bytes),
    "shows-differing": lambda node: str(
        node.core.query(queries.split_brain).get("differing_bytes_at_most")
    ),
}


def _holds(node: Node, words: list[str]) -> bool:
    offset, length = _size(words[0]), _size(words[1])
    version = 0 if words[2] == "zero" else int(words[2][1:])
    return all(
        node.data.pread(place, 512) == sector_bytes(version, place // 512)
        for place in range(offset, offset + length, 512)
    )


def _size(text: str) -> int:
    return int(text[:-1]) << 10 if text.endswith("k") else int(text)


def _geometry(path: Path) -> Geometry:
    lines = re.findall(r"^geometry ([^#\n]*)", path.read_text(), re.MULTILINE)
    sizes = (word.split("=") for line in lines for word in line.split())
    return Geometry(**{field: _size(size) for field, size in sizes})


def run_script(path: Path) -> None:
    """Run one script in a world of its own."""
    with applied(geometry := _geometry(path)):
        Script(path, geometry).run()


def main(argv: list[str] | None = None) -> int:
    """Run scripts, or rewrite what they expect; return 0 if all came true."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.script")
    parser.add_argument("files", nargs="+", type=Path)
    parser.add_argument("--rewrite", action="store_true", help="write what happens into the files")
    parser.add_argument("--json", action="store_true", help="print one object, as a swarm does")
    arguments = parser.parse_args(argv)
    failures = []
    for path in arguments.files:
        with applied(geometry := _geometry(path)):
            try:
                if arguments.rewrite:
                    path.write_text(Script(path, geometry).rewritten())
                else:
                    Script(path, geometry).run()
            except ScriptError as error:
                cause = error.__cause__
                rule = cause.rule.value if isinstance(cause, Violation) else type(error).__name__
                failures.append({"rule": rule, "failure": str(error)})
    if arguments.json:
        print(json.dumps({"seeds": 0, "failures": failures}))
    for failure in () if arguments.json else failures:
        print(failure["failure"])
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
