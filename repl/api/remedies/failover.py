"""Remedies: automatic failover, etcd, Pacemaker and the `cluster` commands."""

from repl.api.remedies import NOTHING

_PASSING = "It ends within seconds once both nodes are in sync and reach the arbiter."
_VOTER = (
    "Run `systemctl status repl-voter` on the voter's machine. Start it, or repair what the text "
    "names: the network, a certificate, the login or its disk."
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
    "NO_PEER": "Give the volume a second node in `peers`.",
    "PEER_WITHOUT_ARBITER": "Give both nodes the same `engine`, `endpoints` and `prefix`.",
    **dict.fromkeys(
        ("PAUSED", "FAILOVER_PAUSED"), "After the maintenance, run `replctl failover resume`."
    ),
    "DEMOTED": "Run `replctl promote VOL` on the node that should serve.",
    "VOLUME_NOT_OPEN": "Follow `replctl status VOL` on the node that reports it.",
    "NOT_PROMOTABLE": "Follow `replctl status VOL` on the secondary.",
    **dict.fromkeys(
        ("NOT_ARMED", "FAILOVER_DISARMED", "RECORD_MISSING", "RECORD_FOREIGN"), _PASSING
    ),
    "PEER_HAS_CLAIM": f"{_PASSING} If the peer is down, bring it back: it has probably "
    "acknowledged writes alone.",
    "ARBITER_RESTORED": f"{_PASSING} If the peer is down, bring it back: it may have acknowledged "
    "writes alone, which `--peer-dead` would leave behind.",
    "RECORD_SHARED": "Give the clone its own `[failover] prefix`. If the original reports it, "
    "then restart repld on its secondary.",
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
    "ARBITER_REACHABLE": NOTHING,
    "FAILOVER_ARMED": NOTHING,
    "FAILOVER_RESUMED": NOTHING,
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
    "VOTER_BACK": NOTHING,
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
    "PEER_STOPPED": NOTHING,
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
    "CLUSTER_BUSY": "Run the command again when the other one has ended.",
    "CLUSTER_FILE": "Check the permissions and the free space of the path in the message.",
    "CLUSTER_START_FAILED": "Read the cause in `journalctl --unit UNIT`, remove it, and join "
    "again.",
}
