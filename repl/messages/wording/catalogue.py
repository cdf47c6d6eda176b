"""The cluster's catalogue."""

from repl.messages.wording import NOTHING

TEMPLATES: dict[str, str] = {}

REMEDIES = {
    "NO_CATALOGUE": "Use `replctl volume create` and `replctl volume remove` on each node.",
    "CATALOGUE_UNAVAILABLE": "Follow `replctl failover status`, then repeat the command.",
    "CATALOGUE_DAMAGED": "Upgrade this node, or check its `state_dir`. etcd gives it a new copy.",
    "NOT_IN_CATALOGUE": "Run `replctl import VOL`, or edit the files of both nodes.",
    "NAME_IN_BOTH": "Remove the table from the files and reload, or run `replctl delete VOL`.",
    "STRAY_ENTRY": "Run the `undelete` or the `delete` with `--id` that `replctl list` names.",
    "NO_SUCH_NODE": "`replctl list` shows the nodes. A new one appears once its repld runs.",
    "NO_PLACE": "Make room, resume a drained node, or add one with `replctl cluster add`.",
    "NODE_IN_USE": "Detach its volumes, and run `replctl node drain NODE --replicas` first.",
    "NODE_LAGS": "Bring that node back. It then follows by itself; watch `replctl list`.",
    "SETTING_REFUSED": "Change the setting, or that node's `[cluster] commands` or `[stores]`. "
    "Or make the missing `snapshot_dir` there.",
    "MOVE_FAILED": "Read `replctl events` on the new node, correct the cause, and move again.",
    "NO_SUCH_DISK": "See `replctl list`. Add a new disk to `[cluster] backings`, and reload.",
    "DISK_UNUSABLE": "Mount or repair the disk. For a new one, run `replctl disk mark NODE DIR`.",
    "DISK_MARKED": NOTHING,
    "MOVE_BLOCKED": "Remove the cause that the message names, or run `replctl move VOL --cancel`.",
    "REPLICA_KEPT": "Copy what you need from its backing, then run "
    "`replctl delete VOL --former-on NODE`, which deletes it for good.",
    "CREATION_LOST": "Bring back the volume's other node, which may have data. If the volume was "
    "never used, delete it and create it again.",
    "PVC_UNKNOWN": "Record it with `replctl set VOL --claim NAMESPACE/NAME`.",
    "PVC_AMBIGUOUS": "Name the volumes to print. `replctl backup list` shows which one was backed "
    "up last.",
    "NOT_KEPT": "See `replctl list --deleted`. Bring its node or disk back, or restore a backup.",
    "KEPT_NOT_CURRENT": "Bring back the node with a current replica. Otherwise repeat the command "
    "with `--lose-data`, which gives up the missing writes.",
    "KEPT_YIELDED": "To keep deleted volumes for the whole of `keep_deleted`, add room.",
    "SNAPSHOTS_AT_STAKE": "Check the values and their units. `--confirm VOL` drops the snapshots.",
    "SERVICE_REJECTED": "Correct the service on both nodes, and add it again.",
    "ORDER_UNCERTAIN": "See `replctl list`, and repeat the command if it is not in effect.",
    "OTHER_REPLICA_HAS_DATA": "Bring the other replica into service. `replctl list VOL` says how.",
    "PRIMARY_ANSWERS": "Use the volume on that node, or demote it there first.",
    "HEALING_WAITS": "Remove the cause that the message names. To rebuild the replica now, run "
    "`replctl move VOL --from NODE`.",
    "MOVE_STARTED": NOTHING,
    "MOVE_FINISHED": NOTHING,
    "MOVE_CANCELLED": "If nobody has cancelled it, read `replctl events` on the new node.",
    "REPLICA_REBUILDING": "Repair the old node, or run `replctl node remove NODE`.",
}
