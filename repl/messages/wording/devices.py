"""Attached devices, filesystems, services and switching."""

from repl.messages.wording import Code

_FORMAT = "If the volume is new, run `replctl mount VOL DIR --mkfs ext4` on the primary."
_SAME_LIST = "Give the volume the same `start` list on both nodes."

CODES = {
    "ATTACH_IMPOSSIBLE": Code(
        error="This machine or daemon cannot provide a block device for the volume.",
        remedy="The message says what is missing. Run the command as root, on a machine with the "
        "nbd module or with FUSE and loop devices.",
    ),
    "ATTACH_FAILED": Code(
        error="The volume's device could not be created or removed.",
        remedy="Read the monitor's log, `/run/repl/attached/.logs/VOL`, and `dmesg`. The next "
        "attempt clears what this one left behind.",
    ),
    "ATTACH_BUSY": Code(
        error="Another command is attaching, detaching, mounting or unmounting the volume.",
        remedy="Run the command again when the other one has ended.",
    ),
    "ATTACH_FROZEN": Code(
        error="Requests to the volume's device are waiting for the daemon.",
        remedy="Bring the volume back; `replctl status VOL` says how. `replctl detach VOL "
        "--force` removes the device and discards its unwritten data.",
    ),
    "WRITES_LOST": Code(
        error="The volume's device was force-detached before all its data was written.",
        remedy="Treat it as a crash: mount the volume on the primary, and let the filesystem and "
        "the applications recover. Synced writes are safe.",
    ),
    "NOT_ATTACHED": Code(
        error="The volume has no device on this node.",
        remedy="`replctl status VOL` shows the device on the node that has one. `replctl attach "
        "VOL` makes one.",
    ),
    "DEVICE_IN_USE": Code(
        error="The volume's device is mounted, open in a process, or otherwise in use.",
        remedy="Unmount the device, and close what is stacked on it. `lsblk` shows both. Stop the "
        "processes that have it open, which `fuser -v DEVICE` shows.",
    ),
    "MOUNT_DIRECTORY": Code(
        error="The directory cannot be used as a mount point.",
        remedy="Name an empty directory on which nothing is mounted. `--allow-nonempty` mounts "
        "over files.",
    ),
    "MOUNT_CLIENTS": Code(
        error="Other NBD clients use the volume that is to be mounted.",
        remedy="Stop the clients that `replctl status VOL --verbose` lists. A second writer would "
        "corrupt the filesystem.",
    ),
    "ALREADY_MOUNTED": Code(
        error="The volume is mounted on this node.",
        remedy="`replctl status VOL` shows where. For a second place, use `mount --bind`. In a "
        "script, add `--if-needed`.",
    ),
    "NOT_MOUNTED": Code(
        error="No attached volume is mounted on the directory.",
        remedy="`replctl status` shows each volume's mount point.",
    ),
    "MOUNT_BUSY": Code(
        error="The filesystem is in use and cannot be unmounted.",
        remedy="Stop the processes that `fuser -vm DIR` lists. `--force` unmounts anyway, and "
        "loses unsynced writes.",
    ),
    "MOUNT_FAILED": Code(
        error="The filesystem could not be mounted.",
        remedy="The message quotes the kernel's reason. Check the mount options. If the "
        "filesystem needs a repair, copy the device first.",
    ),
    "UNFORMATTED": Code(
        error="The volume holds no filesystem.",
        blocker="The volume holds no filesystem that a `mount:` entry could mount.",
        remedy=_FORMAT,
    ),
    "SERVICES_UNFORMATTED": Code(
        event=("warning", "The services wait until the volume has a filesystem."), remedy=_FORMAT
    ),
    "HOLDS_DATA": Code(
        error="The volume holds data, so no filesystem is created on it.",
        remedy="Leave out `--mkfs` to mount what is there. If the data has no value, clear it as "
        "the message says.",
    ),
    "MKFS_FAILED": Code(
        error="The filesystem could not be created.",
        remedy="The message quotes mkfs. Remove the cause, such as a volume that is too small for "
        "the filesystem, and try again.",
    ),
    "FSCK_FAILED": Code(
        error="The filesystem has damage that cannot be repaired automatically.",
        remedy="If the data matters, copy the device first, because a repair changes both "
        "replicas. Then run the repair that the message gives.",
    ),
    "TOOL_MISSING": Code(
        error="A required program is not installed.",
        remedy="Install the program that the message names, on both nodes.",
    ),
    "MOUNT_HIDES_FILES": Code(
        event=("warning", "A `mount:` service has mounted over files in its directory."),
        remedy="A program has probably written there while the volume was not mounted. Stop the "
        "services, and move the files away.",
    ),
    "MOUNT_FORCED_OFF": Code(
        event=(
            "warning",
            "A filesystem had to be unmounted but was in use, so its device was force-detached.",
        ),
        remedy="Unsynced writes are lost, as in a crash. Add whatever used the mount to the "
        "volume's `start` list, so that it is stopped first.",
    ),
    "DEVICE_NOT_SYNCED": Code(
        event=("warning", "A device could not be synced before it lost its volume."),
        remedy="If the device is on this node and still attached, and no other node has been "
        "primary, promote this node again, and unmount. Otherwise its unsynced writes are lost, as "
        "in a crash.",
    ),
    "HOLDER_SYNCING": Code(
        error="The node that is to lose the volume is still writing its cache back.",
        remedy="Wait, and repeat the command. `replctl`, the Proxmox plugin and Kubernetes do that "
        "by themselves. `replctl detach VOL --force` on that node ends the wait, and loses the "
        "cached writes.",
    ),
    "NO_SERVICES": Code(
        error="The volume has no `start` list on this node.",
        remedy="Give the volume a `start` list, with `replctl set` or in the files of both nodes. "
        "Or use `replctl mount`.",
    ),
    "SERVICE_FAILED": Code(
        error="A service of the volume did not start, keep running or stop.",
        event=("error", "A service did not start, keep running or stop."),
        blocker="A service did not start, keep running or stop on the node.",
        remedy="`replctl events VOL` gives the cause. Remove it. The step is tried again by "
        "itself, and `replctl services start VOL` tries at once.",
    ),
    "SERVICE_UNAVAILABLE": Code(
        error="A node lacks something that a service needs, such as a program, a user or a driver.",
        blocker="The node lacks something that a service needs, such as a program or a driver.",
        remedy="Provide what the message names, on the node that reports it. If "
        "an interface has no carrier, check its cable.",
    ),
    "SERVICES_WAITING": Code(
        error="The services wait, because one of their volumes is not ready.",
        event=("error", "The services wait, because one of their volumes is not ready."),
        blocker="The services wait, because one of their volumes is not ready.",
        remedy="If that volume has no primary, follow `replctl list`; the services then start by "
        "themselves. After a forced promotion, a rollback or a restore, check that the volumes fit "
        "together, and run `replctl services start VOL`.",
    ),
    "GROUP_NOT_READY": Code(
        blocker="Another volume that the services mount would not fail over, or cannot be mounted.",
        remedy="Run `replctl failover status` for the volume that the message names.",
    ),
    "VOLUME_IN_GROUP": Code(
        error="The services of another volume mount this one.",
        remedy="Check the name. If those services no longer need it, take its mount out with "
        "`replctl set VOL start-=mount:DIR`.",
    ),
    "SERVICES_MISSING": Code(
        blocker="Only one of the nodes has a `start` list.", remedy=_SAME_LIST
    ),
    "SERVICES_DIFFER": Code(blocker="The `start` lists of the nodes differ.", remedy=_SAME_LIST),
    "MOUNT_THAWED": Code(
        event=("warning", "A frozen filesystem was thawed; the text says why."),
        remedy="A backup that relied on the freeze is not consistent. Repeat it.",
    ),
    "MOUNT_OPTIONS_PENDING": Code(
        event=("warning", "An adopted mount is in use, and may lack its options."),
        remedy="Stop what uses the mount. Then run `replctl services stop VOL` and `replctl "
        "services start VOL`.",
    ),
    "FILESYSTEM_NOT_GROWN": Code(
        event=("warning", "A `mount:` service could not let its filesystem grow."),
        remedy="Remove the cause that the text gives. Then run `replctl services stop VOL` and "
        "`replctl services start VOL`, which grows an ext4 unmounted if need be.",
    ),
    "MOUNT_STAYS": Code(
        blocker="The volume is mounted by hand and has no `start` list, so etcd's failover would "
        "not move the mount.",
        remedy="Run `replctl set VOL start+=mount:DIR`. For a volume in files, add `start = "
        '["mount:DIR"]` on both nodes, unmount it, reload, and restart the volume on each. A new '
        "volume gets that from `--mount DIR`.",
    ),
    "PEER_UNFIT": Code(
        error="The disk of the node that is to become primary is stuck, full or failing.",
        remedy="Repair that node's disk as the message says, and switch again.",
    ),
    "LETTING_GO": Code(
        event=(
            "warning",
            "This node may have been replaced, so it stops its services and detaches its device.",
        ),
        remedy="Unsynced writes are lost, as in a failover. If the node serves again, its "
        "services start by themselves. Repeat a plain `replctl mount` or `replctl attach`.",
    ),
    "SWITCH_FAILED": Code(
        error="A switch began and did not complete. The text says which node is primary.",
        event=("error", "A switch did not complete; the text says which node is primary."),
        remedy="Run `replctl status VOL` on both nodes. Remove the cause and switch again. If no "
        "node is primary, promote one.",
    ),
    "SERVICE_STARTED": Code(
        event=("info", "A service of the volume was started, or found running.")
    ),
    "SERVICE_STOPPED": Code(event=("info", "A service of the volume was stopped.")),
    "SWITCH_STARTED": Code(
        event=("info", "This primary has begun to move the volume to its peer.")
    ),
    "SWITCHED": Code(event=("info", "The volume and its services have moved to the peer.")),
}
