"""Automatic failover, etcd, Pacemaker and the `cluster` commands."""

from repl.messages.wording import AGAIN, STATUS

_MEETS = "nothing to do once both nodes are in sync and one is primary"

TEMPLATES = {
    # Blockers.
    "failover-paused": "an operator has paused the failover of {volume} "
    "→ replctl failover resume {volume}",
    "no-peer": "{volume} has no peer → add one to [volumes.{volume}] peers",
    "lacks-writes": "{peer} is not in sync → " + STATUS,
    "other-arbiter": "{peer} does not use the same {engine}, so failover is manual "
    "→ give both nodes the same [failover] table, and restart repld on {peer}",
    "not-promotable": "{node} may not be promoted: {cause} → {cause:next}",
    "stands-back": "an operator demoted {node}, and no other node has been primary since "
    "→ replctl promote {volume}",
    "arbiter-error": "{node} cannot use {engine}: {error} → {remedy:next}",
    "kill-daemon": "→ kill repld on {node}",
    "start-majority": "→ bring up a majority of {engine}",
    "record-shared": "another cluster writes the record of {volume} in {engine} "
    "→ give the clone its own [failover] prefix; then restart this pair's secondary",
    "record-missing": "{engine} has no record of {volume} → " + _MEETS,
    "record-garbled": "{engine} has something that is not a record of {volume} → " + _MEETS,
    "record-foreign": "{engine} names generation {counter}, which {node} does not have → " + _MEETS,
    "peer-has-claim": "the peer of {node} has claimed {volume}, and may serve it → " + _MEETS,
    "arbiter-restored": "{engine} was restored from a backup, or rebuilt, and may have lost a "
    "claim → if {peer} is away, bring it back: it may have acknowledged writes alone; "
    f"{_MEETS}",
    "not-armed": "{node} is not armed: {cause} → " + _MEETS,
    "not-armed-to-fence": "{node} is not armed: {cause} "
    "→ nothing to do once both nodes are in sync",
    "pacemaker-error": "{node} cannot ask Pacemaker: {error} → on {node}: crm_mon --one-shot",
    # After an outage.
    "unproven": "{node} does not know whether {unknown:, or whether } → {outlook:next}",
    "unproven-by-record": "{cause}; {engine} shows no claim and no newer generation of {peer} "
    "→ {cause:next}",
    "maybe-claimed": "{peer} has claimed the volume, because {engine} cannot tell",
    "maybe-forced": "an operator has forced {peer} to serve while it had no {engine}",
    "maybe-lost": "its power loss took writes that were acknowledged but not flushed",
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
    "bring-arbiter": "→ bring {peer} or {engine} back",
    "repair-arbiter": "→ bring {peer} back, or {remedy}",
    "fence-peer": "→ bring {peer} back; or fence it:  stonith_admin --reboot {peer}   (or switch "
    "it off, because writes are lost if it still runs; then:  stonith_admin --confirm {peer})",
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
    "never-in-sync": "{node} has not been in sync with {peer} since {volume} was started here, so "
    "{peer} may hold newer writes → start {peer}; or {peer_dead:next}",
    "not-fenced": "{peer} may still serve {volume}: Pacemaker has not fenced or stopped it",
    "manual": 'its [failover] engine is "manual", so it never fails over by itself → nothing to do',
    "managed": "Pacemaker decides when it fails over "
    "→ crm_attribute --name maintenance-mode --update {mode}",
    "pause-pending": f"another pause or resume is in progress → {AGAIN}",
    "pause-failed": "{engine}: {error} → replctl failover status",
    "pause-unrecorded": "{engine} has no record of this node's generation, and this node cannot "
    "write one → run it on the primary, or see:  replctl failover status",
    # Events.
    "may-continue": "{node} continues without {peer}, which does not answer",
    "may-take-over": "{node} takes over from {peer}, which does not answer",
    "took-over": "{node} took over from {peer}",
    "SERVES_AFTER_OUTAGE": "{node} serves without {peer}, which may have more: "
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

REMEDIES = {
    **dict.fromkeys(
        ("MANUAL", "FAILOVER_MANUAL"),
        "If the primary dies, bring it back. Or power it off, and run "
        "`replctl promote VOL --peer-dead NODE` on its peer. That gives up any write that it "
        "acknowledged alone. For automatic failover, add a witness with `replctl cluster init`.",
    ),
    "WRONG_ENGINE": "Under Pacemaker, use its commands to move or stop a volume. To let Pacemaker "
    'manage this node, set `engine = "pacemaker"` and restart repld.',
    "NO_PEER": TEMPLATES["no-peer"],
    "PEER_WITHOUT_ARBITER": "Give both nodes the same `engine`, `endpoints` and `prefix`.",
    **dict.fromkeys(("PAUSED", "FAILOVER_PAUSED"), TEMPLATES["failover-paused"]),
    "DEMOTED": "Run `replctl promote VOL` on the node that should serve.",
    "VOLUME_NOT_OPEN": "Follow `replctl status VOL` on the node that reports it.",
    "NOT_PROMOTABLE": "Follow `replctl status VOL` on the secondary.",
    **dict.fromkeys(
        ("NOT_ARMED", "FAILOVER_DISARMED", "RECORD_MISSING", "RECORD_FOREIGN"), _PASSING
    ),
    "PEER_HAS_CLAIM": f"{_PASSING} If the peer is down, bring it back: it has probably "
    "acknowledged writes alone.",
    "ARBITER_RESTORED": TEMPLATES["arbiter-restored"],
    "RECORD_SHARED": TEMPLATES["record-shared"],
    "FAILOVER_NO_RECORD": "Run the command on the primary.",
    "ARBITER_UNREACHABLE": "`replctl failover status` gives the cause and its remedy. Mostly, "
    "that is to start a majority of etcd's voters, or Pacemaker on this node.",
    "OUTAGE_UNPROVEN": "Bring the peer back. If it is gone for good, follow `replctl status VOL`. "
    "With `serve_after_outage_s`, the node serves by itself.",
    "SERVES_AFTER_OUTAGE": "Bring the peer back. If both nodes have writes that the other lacks, "
    "they report a split-brain, and you choose.",
    "PROMOTE_UNRECORDED": "Run the command again, and keep the peer down until it returns.",
    "CLAIM_GRANTED": "Find out why the peer was lost, and bring it back. Until it is in sync, "
    "only this node has the new writes.",
    # etcd.
    **dict.fromkeys(("VOTER_DOWN", "VOTER_LOST"), _VOTER),
    "VOTERS_TOO_FEW": "Run three voters on three machines. `replctl cluster replace NAME` renews "
    "one that is lost.",
    **dict.fromkeys(
        ("VOTERS_DIFFER", "VOTERS_SPLIT"),
        "Make `[failover] endpoints` list each voter of one etcd cluster, on both nodes.",
    ),
    "VOTER_BEHIND": "Check the disk under that voter's data, and its link to the other voters.",
    "VOTER_ALARM": "For `NOSPACE`, compact and defragment etcd, and run `etcdctl alarm disarm`. "
    "For `CORRUPT`, replace the voter that `etcdctl alarm list` names.",
    "VOTER_FILLING": "Compact and defragment etcd with the commands that `replctl status` gives. "
    "Then start the voters with `--auto-compaction-retention=1h`.",
    "VOTERS_ON_LOOPBACK": "Unless this is a trial, run the voters on three machines.",
    # Pacemaker.
    "FAILOVER_MANAGED": "Use Pacemaker's maintenance mode instead.",
    **dict.fromkeys(
        ("WRONG_NODE_NAME", "PEER_NOT_IN_CLUSTER"),
        "Use Pacemaker's node names, which `crm_node --list` shows, in the configuration of both "
        "nodes.",
    ),
    "NOT_MANAGED": "End the maintenance mode, or configure the volume's resource.",
    **dict.fromkeys(
        ("FENCING_OFF", "NO_FENCE_DEVICE"),
        "Configure a fence device for each node, and set `stonith-enabled`.",
    ),
    **dict.fromkeys(
        ("FENCING_PENDING", "FENCING_REQUESTED"),
        "Wait. If the fencing does not end, see `stonith_admin --history NODE --verbose`.",
    ),
    **dict.fromkeys(
        ("FENCING_FAILED", "PROMOTE_NOT_FENCED"),
        "Repair the fence device. Or switch the peer off by hand, and only then run "
        "`stonith_admin --confirm NODE`. If it still runs, one side's writes are lost.",
    ),
    "PEER_FENCED": "Find out why the peer was lost, and start it again. It is then resynced.",
    # The `cluster` commands.
    "CLUSTER_EXISTS": "Name a new directory. Keep the existing one if a cluster was made from it.",
    "CLUSTER_DIRECTORY": "Give `--dir` the directory that `replctl cluster init` wrote, or restore "
    "it from a backup.",
    "CLUSTER_BUNDLE": "Copy the bundle again from the cluster's directory, and check this "
    "machine's clock.",
    "CLUSTER_WRONG_MACHINE": "Join with this machine's own bundle. If its address has changed, run "
    "`replctl cluster replace NAME=IP`.",
    "CLUSTER_CONFLICT": "The message names the difference. If the bundle is right, join with "
    "`--overwrite`.",
    "CLUSTER_ETCD_TOO_OLD": "Install the version of etcd that the message names, and join again.",
    "CLUSTER_VOTER_LOST": "Run `replctl cluster replace NAME` in the cluster's directory, and join "
    "with the new bundle.",
    "CLUSTER_MACHINE_ALIVE": "Check the name. To replace that machine anyway, first run "
    "`systemctl stop repl-voter` on it.",
    "CLUSTER_VOTE_UNFINISHED": "Start the voter, or open port 7792 between the voters. "
    "Then repeat `replctl cluster vote`.",
    "CLUSTER_BUSY": "Run the command again when the other one has ended.",
    "CLUSTER_FILE": "Check the permissions and the free space of the path in the message.",
    "CLUSTER_START_FAILED": "Read the cause in `journalctl --unit UNIT`, remove it, and join "
    "again.",
}
