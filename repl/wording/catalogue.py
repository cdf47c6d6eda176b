"""The cluster's catalogue."""

from repl.wording import NOTHING

TEMPLATES: dict[str, str] = {}

REMEDIES = {
    "NO_CATALOGUE": "Use `replctl volume create` and `replctl volume remove` on each node.",
    "CATALOGUE_UNAVAILABLE": "Follow `replctl failover status`, then repeat the command.",
    "CATALOGUE_DAMAGED": "Upgrade this node, or check its `state_dir`. etcd gives it a new copy.",
    "NOT_IN_CATALOGUE": "Run `replctl import VOL`, or edit the files of both nodes.",
    "NAME_IN_BOTH": "Remove the table from the files and reload, or run `replctl delete VOL`.",
    "NO_SUCH_NODE": "`replctl list` shows the nodes. A new one appears once its repld runs.",
    "NO_PLACE": "Make room, resume a drained node, or add one with `replctl cluster add`.",
    "NODE_IN_USE": "Run `replctl node drain NODE --replicas` first.",
    "NODE_LAGS": "Bring that node back. It then follows by itself; watch `replctl list`.",
    "SETTING_REFUSED": "Change the setting, or that node's `[cluster] commands` or `[stores]`. "
    "Or make the missing `snapshot_dir` there.",
    "MOVE_FAILED": "Read `replctl events` on the new node, correct the cause, and move again.",
    "REPLICA_KEPT": "Copy what you need from its backing, then run "
    "`replctl delete VOL --former-on NODE`, which deletes it for good.",
    "HEALING_WAITS": "Bring the nodes back, resume failover, or run `replctl node remove NODE`.",
    "MOVE_STARTED": NOTHING,
    "MOVE_FINISHED": NOTHING,
    "MOVE_CANCELLED": "If nobody has cancelled it, read `replctl events` on the new node.",
    "REPLICA_REBUILDING": "Repair the old node, or run `replctl node remove NODE`.",
}
