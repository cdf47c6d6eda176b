"""The cluster's catalogue."""

from repl.messages.wording import Code

CODES = {
    "NO_CATALOGUE": Code(
        error="The node has no `[cluster]` table, so its volumes are defined in its configuration "
        "files.",
        remedy="Use `replctl volume create` and `replctl volume remove` on each node.",
    ),
    "CATALOGUE_UNAVAILABLE": Code(
        error="The catalogue (the cluster's list of volumes) cannot be used, because etcd does not "
        "answer.",
        remedy="Follow `replctl failover status`, then repeat the command.",
    ),
    "CATALOGUE_DAMAGED": Code(
        error="The daemon does not start, because it cannot read which of its `start` lists are "
        "outdated.",
        event=("error", "A stored copy of the catalogue, or an entry, cannot be read."),
        remedy="Upgrade this node, or check its `state_dir`. etcd gives it a new copy.",
    ),
    "NOT_IN_CATALOGUE": Code(
        error="The volume is defined in the nodes' files.",
        remedy="Run `replctl import VOL`, or edit the files of both nodes.",
    ),
    "NAME_IN_BOTH": Code(
        error="A volume of the catalogue has the same name as another, or as one of a node's "
        "files.",
        remedy="If both are in the catalogue, follow `replctl list VOL`. Otherwise remove the "
        "table from the files and reload, or run `replctl delete VOL`.",
    ),
    "FORMER_VOLUME": Code(
        error="This node still has a deleted or renamed volume whose name another one has by now.",
        remedy="End the use that `replctl status` names on this node, or run the command on a node "
        "of the present volume.",
    ),
    "STRAY_ENTRY": Code(
        error="The cluster has forgotten this volume, but an old copy of its catalogue still lists "
        "it.",
        remedy="Run the `undelete` or the `delete` with `--id` that `replctl list` names.",
    ),
    "NO_SUCH_NODE": Code(
        error="The cluster has no node of that name.",
        remedy="`replctl list` shows the nodes. A new one appears once its repld runs.",
    ),
    "NO_PLACE": Code(
        error="No node can take the replica, or the node that you named cannot.",
        remedy="Free some space, resume a drained node, or add one with `replctl cluster add`.",
    ),
    "NODE_IN_USE": Code(
        error="A node that runs cannot be removed while it has or uses a volume.",
        remedy="Detach its volumes, and run `replctl node drain NODE --replicas` first.",
    ),
    "NODE_LAGS": Code(
        error="The change is recorded, but a node has not carried it out yet.",
        remedy="Bring that node back. It then applies the change by itself; watch `replctl list`.",
    ),
    "SETTING_REFUSED": Code(
        error="A node does not accept a setting of a volume.",
        remedy="Change the setting, or that node's `[cluster] commands` or `[stores]`. Or make "
        "the missing `snapshot_dir` there.",
    ),
    "MOVE_FAILED": Code(
        error="The move has ended without a replica in the place that was asked for.",
        remedy="Read `replctl events` on the new node, correct the cause, and move again.",
    ),
    "NO_SUCH_DISK": Code(
        error="The node has no such directory in `[cluster] backings`.",
        remedy="See `replctl list`. Add a new disk to `[cluster] backings`, and reload.",
    ),
    "DISK_UNUSABLE": Code(
        error="A node's disk is not registered, is not the disk that was registered there, or "
        "cannot be written.",
        remedy="Mount or repair the disk. To register a new one, run `replctl disk mark NODE DIR`.",
    ),
    "OVERCOMMIT_REFUSED": Code(
        error="Snapshots, `state_dir` or etcd's data would lie on an over-committed filesystem, "
        "which may fill up.",
        remedy="Give the backings a filesystem of their own, or set `[cluster] overcommit = 1`.",
    ),
    "DISK_FILLING": Code(
        error="Less than a fifth of an over-committed disk is free.",
        remedy="Follow `replctl list`, which names the volumes that grow and a way to free space.",
    ),
    "DISK_NEARLY_FULL": Code(
        error="Less than a tenth of an over-committed disk is free. Writes wait once it is full.",
        remedy="Follow `replctl list` now. If writes wait, `replctl disk release NODE DIR` lets "
        "them continue for a while.",
    ),
    "NO_RESERVE": Code(
        error="The disk is not over-committed, so it has no reserve to release.",
        remedy="Delete other files on that filesystem, or enlarge it.",
    ),
    "RESERVE_RELEASED": Code(
        event=("warning", "An operator has released the reserve of an over-committed disk."),
        remedy="Free space on that disk. The reserve returns once a fifth of the disk is free.",
    ),
    "DISK_MARKED": Code(event=("info", "An operator has registered a disk for new replicas.")),
    "MOVE_BLOCKED": Code(
        error="A move makes no progress. It continues when the cause is removed.",
        remedy="Remove the cause that the message names, or run `replctl move VOL --cancel`.",
    ),
    "REPLICA_KEPT": Code(
        error="A former replica may hold data that the volume lacks, so it is not deleted.",
        remedy="Copy what you need from its backing, then run `replctl delete VOL --purge "
        "--id ID` with its id from `replctl list --deleted`, which deletes it for good.",
    ),
    "CREATION_LOST": Code(
        error="The node that was to create a volume on one replica has lost its state.",
        remedy="Bring back the volume's other node, which may have data. If the volume was never "
        "used, delete it and create it again.",
    ),
    "VOLUME_NOT_LOST": Code(
        error="A replica or a wastebasket has, or may have, newer data than the backup.",
        remedy="Follow the message, or `replctl list VOL`. It names the restore once no other "
        "copy is left.",
    ),
    "VOLUME_NOT_SERVED": Code(
        error="The cluster has the volume, but no node serves its data.",
        remedy="Follow the message, or `replctl list VOL`. Then repeat the command.",
    ),
    "PVC_UNKNOWN": Code(
        error="No PersistentVolumeClaim is recorded for the volume.",
        remedy="Record it with `replctl set VOL --claim NAMESPACE/NAME`.",
    ),
    "PVC_AMBIGUOUS": Code(
        error="Several volumes have the same PersistentVolumeClaim.",
        remedy="Name the volumes to print. `replctl backup list` shows which one was backed up "
        "last.",
    ),
    "NOT_KEPT": Code(
        error="No node that is up has a usable replica of the volume in its wastebasket.",
        remedy="See `replctl list --deleted`. Bring its node or disk back, or restore a backup.",
    ),
    "KEPT_NOT_CURRENT": Code(
        error="The replica in the wastebasket may lack writes from before the deletion.",
        remedy="Bring back the node with a current replica. Otherwise repeat the command with "
        "`--lose-data`, which accepts the loss of the missing writes.",
    ),
    "KEPT_AMBIGUOUS": Code(
        error="Another deleted replica in a wastebasket may be newer than the best one that can "
        "be used now.",
        remedy="Bring back the node or the disk that the message names. Otherwise choose one of "
        "the listed copies with `--id ID`. The others are kept.",
    ),
    "VOLUME_IS_LIVE": Code(
        error="The id given to `delete --purge` is that of a live volume.",
        remedy="To erase one kept copy, pass its id from `replctl list --deleted`. To erase the "
        "volume itself, leave `--id` out.",
    ),
    "VOLUME_OWNED": Code(
        error="Kubernetes or Proxmox knows the volume by its name, so it is not renamed.",
        remedy="Copy it under the new name, or remove its claim or label once that is unused.",
    ),
    "KEPT_YIELDED": Code(
        event=("warning", "A replica in the wastebasket was erased early to free space."),
        remedy="To keep deleted volumes for the whole of `keep_deleted`, add disk space.",
    ),
    "BACKUPS_AT_STAKE": Code(
        error="The new schedule may delete backups, and a node of the volume runs an older release "
        "that would delete them without the usual day of grace.",
        remedy="Upgrade the volume's nodes to this release, and repeat the command. To delete "
        "backups without that, use `replctl backup prune`.",
    ),
    "SNAPSHOTS_AT_STAKE": Code(
        error="A setting, a move or a drain would lose snapshots, and was not confirmed.",
        remedy="`--dry-run` lists them. For `set`, check the values and their units. For a move, "
        "let the other node fetch them first. `--confirm` accepts their loss. Before a "
        "reload, delete the snapshots that do not fit.",
    ),
    "SERVICE_REJECTED": Code(
        error="A service that was added did not start, and was removed from the list again.",
        event=(
            "warning",
            "A service that was added has failed, and is removed from the list again.",
        ),
        remedy="Correct the service on both nodes, and add it again.",
    ),
    "SERVICES_KEPT": Code(
        error="The changed services have not started. The former list was not put back, because "
        "it could miss writes. The change gives them other volumes, or a changed program may have "
        "run.",
        remedy="Remove the cause, or go back with the `replctl set` command that the error names. "
        "Before you go back, move what a program has written since to where the former list finds "
        "it.",
    ),
    "ORDER_UNCERTAIN": Code(
        error="The answer to a change of the catalogue was lost, so the change may or may not be "
        "recorded.",
        remedy="See `replctl list`, and repeat the command if it is not in effect.",
    ),
    "OTHER_REPLICA_HAS_DATA": Code(
        error="Another replica may hold the volume's data, so none is adopted.",
        remedy="Bring the other replica into service. `replctl list VOL` says how.",
    ),
    "PRIMARY_ANSWERS": Code(
        error="Another node has just answered that it is the volume's primary.",
        remedy="Use the volume on that node, or demote it there first.",
    ),
    "HEALING_WAITS": Code(
        error="A lost replica is not rebuilt until an operator acts.",
        remedy="Remove the cause that the message names. To rebuild the replica now, run `replctl "
        "move VOL --from NODE`.",
    ),
    "MOVE_STARTED": Code(event=("info", "A replica moves away from a node that is drained.")),
    "MOVE_FINISHED": Code(
        error="The move could not be cancelled, because it had gone too far.",
        event=("info", "A new replica has joined in place of an old one."),
        remedy="To return the replica to its former place, move it again.",
    ),
    "MOVE_CANCELLED": Code(
        event=("warning", "A move has ended without its new replica."),
        remedy="If no operator has cancelled it, read `replctl events` on the new node.",
    ),
    "REPLICA_REBUILDING": Code(
        event=("warning", "A replica that is unusable is rebuilt."),
        remedy="Repair the old node, or run `replctl node remove NODE`.",
    ),
    "KEPT_ERASED": Code(event=("info", "A replica in the wastebasket has expired, or was purged.")),
    "CLONE_NOT_LOCAL": Code(
        event=("info", "A node has no sound copy of a clone's source, and gets the data as a peer.")
    ),
    "VOLUME_UNDELETED": Code(
        event=("info", "A replica from the wastebasket has become a new volume.")
    ),
}
