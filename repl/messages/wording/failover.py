"""Automatic failover, etcd and Pacemaker."""

from repl.messages.steps import Step
from repl.messages.wording import AGAIN, BRING_PEER, START_PEER, STATUS, Code, StepsOf, Template

_MEETS = "nothing to do once both nodes are in sync and one is primary"

TEMPLATES: dict[str, Template | str] = {
    # Blockers.
    "failover-paused": "an operator has paused the failover of {volume} "
    "→ replctl failover resume {volume}",
    # A volume of the catalogue always has a peer.
    "no-peer": "{volume} has no peer → add one to [volumes.{volume}] peers",
    "lacks-writes": "{peer} is not in sync → " + STATUS,
    "other-arbiter": Template(
        "{peer} does not use the same {engine}, so failover is manual",
        Step("give both nodes the same [failover] table", where="both nodes"),
        Step("restart repld on {peer}", node="{peer}"),
    ),
    "not-promotable": Template("{node} may not be promoted: {cause}", StepsOf("cause")),
    "stands-back": "an operator demoted {node}, and no other node has been primary since "
    "→ replctl promote {volume}",
    "arbiter-error": Template("{node} cannot use {engine}: {error}", StepsOf("remedy")),
    "kill-daemon": Template("", Step("kill repld on {node}", node="{node}")),
    "start-majority": Template("", Step("bring up a majority of {engine}", where="{engine}")),
    "record-shared": Template(
        "another cluster writes the record of {volume} in {engine}",
        Step("give the clone its own [failover] prefix", where="the clone"),
        Step("then restart this pair's secondary", where="this pair's secondary"),
    ),
    "record-missing": "{engine} has no record of {volume} → " + _MEETS,
    "record-garbled": "{engine} has something that is not a record of {volume} → " + _MEETS,
    "record-foreign": "{engine} names generation {counter}, which {node} does not have → " + _MEETS,
    "peer-has-claim": "the peer of {node} has claimed {volume}, and may serve it → " + _MEETS,
    "arbiter-restored": Template(
        "{engine} was restored from a backup, or rebuilt, and may have lost a claim",
        Step(
            "if {peer} is away, bring it back: it may have acknowledged writes alone", node="{peer}"
        ),
        _MEETS,
    ),
    "not-armed": "{node} is not armed: {cause} → " + _MEETS,
    "not-armed-to-fence": "{node} is not armed: {cause} "
    "→ nothing to do once both nodes are in sync",
    "pacemaker-error": Template(
        "{node} cannot ask Pacemaker: {error}", Step(command="crm_mon --one-shot", node="{node}")
    ),
    # After an outage.
    "unproven": Template(
        "{node} does not know whether {unknown:, or whether }", StepsOf("outlook")
    ),
    "unproven-by-record": Template(
        "{cause}; {engine} shows no claim and no newer generation of {peer}", StepsOf("cause")
    ),
    "maybe-claimed": "{peer} has claimed the volume, because {engine} cannot tell",
    "maybe-forced": "an operator has forced {peer} to serve while it had no {engine}",
    "maybe-lost": "it lost power, and with it writes that were acknowledged but not flushed",
    "never-serves": "→ without its peer, this node serves by itself only with serve_after_outage_s",
    "serves-soon": "→ unless its peer returns, this node serves in {left_s:.0f} s "
    "(serve_after_outage_s)",
    "cannot-serve": "→ serve_after_outage_s does not apply, because {cause}",
    "handed-over": "this node has handed the volume over, so its peer serves without a claim",
    "member-missing": "a member is missing from the configuration",
    "arbiter-differs": "the peer does not use the same arbiter",
    "record-untrusted": "{engine} does not answer, has no record of the volume, or was restored",
    "peer-moved-on": "{engine} shows that the peer has moved on",
    "is-paused": "failover is paused",
    # Grants, and the permits that a generation stores.
    "claim-granted": "{engine} gave its approval",
    "peer-stopped": "Pacemaker has fenced or stopped the peer",
    "peer-consented": "{peer} has consented",
    "continues": "{grant}, so {node} continues without {peer}",
    "takes-over": "{grant}, so {node} takes over from {peer}",
    "called-dead": "{by:operator} confirmed that {peer} is stopped",
    "bring-arbiter": Template("", Step("bring {peer} or {engine} back", node="{peer}")),
    "repair-arbiter": Template("", BRING_PEER, StepsOf("remedy", "or")),
    "fence-peer": Template(
        "",
        BRING_PEER,
        Step("or fence it", "stonith_admin --reboot {peer}"),
        Step(
            "or switch it off, and then confirm that",
            "stonith_admin --confirm {peer}",
            loses="writes if {peer} still runs",
        ),
    ),
    # Refusals.
    "connected-meanwhile": "{peer} has connected while the command waited → " + STATUS,
    "unrecorded": "{engine} has not recorded the promotion, and {peer} would take over if its "
    "daemon started within {away_s:g} s of its end "
    "→ run the command again, and give it {wait_s:g} s",
    "not-awaited": "{volume} does not wait for {peer} → " + STATUS,
    "heard-lately": "{peer} is connected: it is not dead → " + AGAIN,
    "disk-trouble": "{cause} → try again later",
    "stop-unknown": "{peer} does not answer, and it is not yet known whether it has stopped "
    f"→ {AGAIN}",
    "never-in-sync": Template(
        "{node} has not been in sync with {peer} since {volume} was started here, so {peer} may "
        "hold newer writes",
        START_PEER,
        StepsOf("peer_dead", "or"),
    ),
    "not-fenced": "{peer} may still serve {volume}: Pacemaker has not fenced or stopped it",
    "manual": 'its [failover] engine is "manual", so it never fails over by itself → nothing to do',
    "managed": Template(
        "Pacemaker decides when it fails over",
        Step(command="crm_attribute --name maintenance-mode --update {mode}"),
    ),
    "pause-pending": f"another pause or resume is in progress → {AGAIN}",
    "pause-failed": "{engine}: {error} → replctl failover status",
    "pause-unrecorded": Template(
        "{engine} has no record of this node's generation, and this node cannot write one",
        Step("run it on the primary, once a second replica is in sync", where="the primary"),
        Step("or see", "replctl failover status"),
    ),
    # Events.
    "may-continue": "{node} continues without {peer}, which does not answer",
    "may-take-over": "{node} takes over from {peer}, which does not answer",
    "took-over": "{node} took over from {peer}",
    "SERVES_AFTER_OUTAGE": "{node} serves without {peer}, which may have newer writes: "
    "serve_after_outage_s = {delay_s:g}",
    "frozen-for-grant": "{volume} is frozen: {peer} did not answer, and {engine} has not allowed "
    "{node} to continue without it",
    "FAILOVER_ARMED": "{node} may serve {volume} alone if it loses {peer}",
    "FAILOVER_DISARMED": "the failover of {volume} is not armed on {node}: {reason}",
    "FAILOVER_PAUSED": "{by:operator} paused the failover of {volume}",
    "FAILOVER_RESUMED": "{by:operator} resumed the failover of {volume}",
    "arbiter-lost": "{engine} cannot be used: {error}",
    "restore-seen": "{engine} was restored from a backup, or rebuilt: {sign}",
    "claim-overruled": "a forced promotion has replaced its peer's claim in {engine}",
    "arbiter-back": "{engine} answers again",
}

_PASSING = "It ends within seconds once both nodes are in sync and reach the arbiter."
_VOTER = (
    "Run `systemctl status repl-voter` on the voter's machine. Start it, or repair what the text "
    "names: the network, a certificate, the login or its disk. If the machine is lost, run "
    "`replctl cluster vote --from MACHINE` on a node without a vote."
)

_FAIL_OVER_BY_HAND = (
    "If the primary dies, bring it back. Or power it off, and run `replctl promote VOL --peer-dead "
    "NODE` on its peer. That gives up any write that it acknowledged alone. For automatic "
    "failover, add a witness with `replctl cluster init`."
)
_LIST_VOTERS = "Make `[failover] endpoints` list each voter of one etcd cluster, on both nodes."
_USE_PACEMAKERS_NAMES = (
    "Use Pacemaker's node names, which `crm_node --list` shows, in the configuration of both nodes."
)
_SET_UP_FENCING = "Configure a fence device for each node, and set `stonith-enabled`."
_AWAIT_FENCING = "Wait. If the fencing does not end, see `stonith_admin --history NODE --verbose`."
_REPAIR_FENCING = (
    "Repair the fence device. Or switch the peer off by hand, and only then run `stonith_admin "
    "--confirm NODE`. If it still runs, one side's writes are lost."
)

CODES = {
    "MANUAL": Code(
        blocker="The node has no failover engine. Only `replctl failover status` lists this.",
        remedy=_FAIL_OVER_BY_HAND,
    ),
    "FAILOVER_MANUAL": Code(
        error="The node has no failover engine, so there is nothing to pause or resume.",
        remedy=_FAIL_OVER_BY_HAND,
    ),
    "WRONG_ENGINE": Code(
        error="The command cannot be used with the node's `[failover] engine`.",
        remedy="Under Pacemaker, use its commands to move or stop a volume. To let Pacemaker "
        'manage this node, set `engine = "pacemaker"` and restart repld.',
    ),
    "NO_PEER": Code(blocker="The volume has no peer.", remedy=TEMPLATES["no-peer"]),
    "FOLLOWER_UNREACHABLE": Code(
        error="A drain or a move leaves the primary where it is, because the secondary cannot "
        "reach the follower.",
        blocker="With three replicas: the secondary cannot reach the follower. It would take over, "
        "but then serve on one replica. The nodes test that link every 30 s.",
        remedy="Let each of the three nodes reach the replication ports of both others.",
    ),
    "PEER_WITHOUT_ARBITER": Code(
        blocker="The peer has no engine, other voters or another prefix.",
        remedy="Give both nodes the same `engine`, `endpoints` and `prefix`.",
    ),
    "PAUSED": Code(
        blocker="An operator has paused the volume's failover.", remedy=TEMPLATES["failover-paused"]
    ),
    "FAILOVER_PAUSED": Code(
        event=("warning", "An operator paused the volume's automatic failover."),
        remedy=TEMPLATES["failover-paused"],
    ),
    "DEMOTED": Code(
        blocker="An operator demoted the node, and no other node has been primary since.",
        remedy="Run `replctl promote VOL` on the node that should serve.",
    ),
    "VOLUME_NOT_OPEN": Code(
        blocker="The volume is stopped or not open, or its worker does not respond. Only `replctl "
        "failover status` lists this.",
        remedy="Follow `replctl status VOL` on the node that reports it.",
    ),
    "NOT_PROMOTABLE": Code(
        blocker="The secondary's replica may not be promoted.",
        remedy="Follow `replctl status VOL` on the secondary.",
    ),
    "NOT_ARMED": Code(
        blocker="The node is not ready for a failover until it has asked the arbiter and then "
        "heard from its peer.",
        remedy=_PASSING,
    ),
    "FAILOVER_DISARMED": Code(
        event=("warning", "For now, this node may not take over or continue alone by itself."),
        remedy=_PASSING,
    ),
    "RECORD_MISSING": Code(
        blocker="The arbiter has no record of the volume, or something else in its place.",
        remedy=_PASSING,
    ),
    "RECORD_FOREIGN": Code(
        blocker="The volume's record in etcd names a generation that the node does not have.",
        remedy=_PASSING,
    ),
    "PEER_HAS_CLAIM": Code(
        blocker="The arbiter has allowed the peer to serve the volume alone.",
        remedy=f"{_PASSING} If the peer is down, bring it back: it has probably acknowledged "
        "writes alone.",
    ),
    "ARBITER_RESTORED": Code(
        event=(
            "warning",
            "A restored or rebuilt etcd may have forgotten that it let a node continue alone.",
        ),
        blocker="etcd was restored from a backup or rebuilt, and may have forgotten that it let "
        "the peer continue alone. The node has not heard from its peer since.",
        remedy=TEMPLATES["arbiter-restored"],
    ),
    "RECORD_SHARED": Code(
        blocker="Another cluster, such as a clone of this one, writes the same record in etcd.",
        remedy=TEMPLATES["record-shared"],
    ),
    "FAILOVER_NO_RECORD": Code(
        error="The arbiter has no current record of the volume that could be paused.",
        remedy="Run the command on the primary, once a second replica is in sync.",
    ),
    "ARBITER_UNREACHABLE": Code(
        error="The arbiter (etcd or Pacemaker) does not answer, or its answer cannot be used.",
        event=("warning", "The arbiter cannot be used. Replication continues."),
        blocker="The node cannot read or write the volume's record in etcd, or cannot ask "
        "Pacemaker.",
        remedy="`replctl failover status` gives the cause and its remedy. Usually you must start "
        "a majority of etcd's voters, or Pacemaker on this node.",
    ),
    "OUTAGE_UNPROVEN": Code(
        blocker="The peer is not connected, and the node cannot verify that it has every "
        "acknowledged write. The reason says what is unknown.",
        remedy="Bring the peer back. If it is gone for good, follow `replctl status VOL`. With "
        "`serve_after_outage_s`, or together with the follower, the node serves by itself.",
    ),
    "SERVES_AFTER_OUTAGE": Code(
        event=("warning", "A node serves although its absent peer may have newer writes."),
        remedy="Bring the peer back. If both nodes have writes that the other lacks, they report "
        "a split-brain, and you choose.",
    ),
    "PROMOTE_UNRECORDED": Code(
        error="A promotion could not be recorded in etcd. A forced one must then wait for 11 s, "
        "and was ended earlier. After a handover among three replicas, the follower has not "
        "recorded it either.",
        remedy="Run a forced promotion again, and keep the peer down until it returns. After a "
        "handover, start a majority of etcd's voters, or bring the peer back.",
    ),
    "CLAIM_GRANTED": Code(
        event=("warning", "The arbiter lets this node continue, or take over, alone."),
        remedy="Find out why the peer was lost, and bring it back. Until it is in sync, only this "
        "node has the new writes.",
    ),
    # etcd.
    "VOTER_DOWN": Code(
        blocker="A voter does not answer or has no leader, and the loss of one more machine would "
        "leave no majority.",
        remedy=_VOTER,
    ),
    "VOTER_LOST": Code(
        event=("warning", "An etcd voter does not answer, has no leader, or falls behind."),
        remedy=_VOTER,
    ),
    "VOTERS_TOO_FEW": Code(
        blocker="The etcd cluster has fewer than three voting members.",
        remedy="Run three voters on three machines. `replctl cluster replace NAME` renews one "
        "that is lost.",
    ),
    "VOTERS_DIFFER": Code(
        blocker="The members of the etcd cluster are not those in `[failover] endpoints`.",
        remedy=_LIST_VOTERS,
    ),
    "VOTERS_SPLIT": Code(
        blocker="The endpoints belong to different etcd clusters.", remedy=_LIST_VOTERS
    ),
    "VOTER_BEHIND": Code(
        blocker="A voter answers but falls behind the others, as when its disk hangs. The loss of "
        "one more machine would leave no majority.",
        remedy="Check the disk under that voter's data, and its link to the other voters.",
    ),
    "VOTER_ALARM": Code(
        blocker="etcd has raised an alarm, such as `NOSPACE`, and refuses writes.",
        remedy="For `NOSPACE`, compact and defragment etcd, and run `etcdctl alarm disarm`. For "
        "`CORRUPT`, replace the voter that `etcdctl alarm list` names.",
    ),
    "VOTER_FILLING": Code(
        event=("warning", "An etcd voter's database has reached 80 % of its quota."),
        remedy="Compact and defragment etcd with the commands that `replctl status` gives. Then "
        "start the voters with `--auto-compaction-retention=1h`.",
    ),
    "VOTERS_ON_LOOPBACK": Code(
        event=("warning", "All etcd voters run on this machine, and fail with it."),
        remedy="Unless this is a trial, run the voters on three machines.",
    ),
    # Pacemaker.
    "FAILOVER_MANAGED": Code(
        error="Pacemaker manages the volume, so its own commands do this.",
        remedy="Use Pacemaker's maintenance mode instead.",
    ),
    "WRONG_NODE_NAME": Code(
        error="Pacemaker has another name for this node than `[node] name`.",
        remedy=_USE_PACEMAKERS_NAMES,
    ),
    "PEER_NOT_IN_CLUSTER": Code(
        blocker="Pacemaker has no node with the peer's name.", remedy=_USE_PACEMAKERS_NAMES
    ),
    "NOT_MANAGED": Code(
        blocker="Pacemaker has no resource for the volume, or is in maintenance.",
        remedy="End the maintenance mode, or configure the volume's resource.",
    ),
    "FENCING_OFF": Code(blocker="Pacemaker's `stonith-enabled` is false.", remedy=_SET_UP_FENCING),
    "NO_FENCE_DEVICE": Code(
        blocker="Pacemaker has no device with which it could fence a node.", remedy=_SET_UP_FENCING
    ),
    "FENCING_PENDING": Code(
        blocker="A fencing of the peer has begun and not ended.", remedy=_AWAIT_FENCING
    ),
    "FENCING_REQUESTED": Code(
        event=("warning", "This node asks Pacemaker to fence a peer that it has lost."),
        remedy=_AWAIT_FENCING,
    ),
    "FENCING_FAILED": Code(
        event=("error", "Pacemaker did not fence the peer. This node asks again later."),
        remedy=_REPAIR_FENCING,
    ),
    "PROMOTE_NOT_FENCED": Code(
        error="The peer does not answer, and Pacemaker has not fenced or stopped it.",
        remedy=_REPAIR_FENCING,
    ),
    "PEER_FENCED": Code(
        event=("warning", "Pacemaker confirms that the peer was fenced."),
        remedy="Find out why the peer was lost, and start it again. It is then resynced.",
    ),
    # Events of normal operation.
    "ARBITER_REACHABLE": Code(event=("info", "The arbiter answers again.")),
    "VOTER_BACK": Code(event=("info", "An etcd voter that was lost answers again.")),
    "VOTERS_CHANGED": Code(event=("info", "A vote has moved, and the node uses the new voters.")),
    "PEER_STOPPED": Code(
        event=("info", "Pacemaker confirms that the volume was stopped on the peer.")
    ),
    "FAILOVER_ARMED": Code(
        event=("info", "This node is ready to take over or continue alone if it loses its peer.")
    ),
    "FAILOVER_RESUMED": Code(
        event=("info", "An operator resumed the volume's automatic failover.")
    ),
}
