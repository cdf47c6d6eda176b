"""Remedies: attached devices, filesystems, services and switching."""

REMEDIES = {
    "ATTACH_IMPOSSIBLE": "The message says what is missing. Run the command as root, on a machine "
    "with the nbd module or with FUSE and loop devices.",
    "ATTACH_FAILED": "Read the monitor's log, `/run/repl/attached/.logs/VOL`, and `dmesg`. The "
    "next attempt clears what this one left behind.",
    "ATTACH_BUSY": "Run the command again when the other one has ended.",
    "ATTACH_FROZEN": "Bring the volume back; `replctl status VOL` says how. "
    "`replctl detach VOL --force` gives up the device and its unwritten data.",
    "WRITES_LOST": "Treat it as a crash: mount the volume on the primary, and let the filesystem "
    "and the applications recover. Synced writes are safe.",
    "NOT_ATTACHED": "`replctl status VOL` shows the device on the node that has one. "
    "`replctl attach VOL` makes one.",
    "DEVICE_IN_USE": "Unmount the device, and close what is stacked on it. `lsblk` shows both.",
    "MOUNT_DIRECTORY": "Name an empty directory on which nothing is mounted. `--allow-nonempty` "
    "mounts over files.",
    "MOUNT_CLIENTS": "Stop the clients that `replctl status VOL --verbose` lists. A second writer "
    "would corrupt the filesystem.",
    "ALREADY_MOUNTED": "`replctl status VOL` shows where. For a second place, use `mount --bind`. "
    "In a script, add `--if-needed`.",
    "NOT_MOUNTED": "`replctl status` shows each volume's mount point.",
    "MOUNT_BUSY": "Stop the processes that `fuser -vm DIR` lists. `--force` unmounts anyway, and "
    "loses unsynced writes.",
    "MOUNT_FAILED": "The message quotes the kernel's reason. Check the mount options. If the "
    "filesystem needs a repair, copy the device first.",
    **dict.fromkeys(
        ("UNFORMATTED", "SERVICES_UNFORMATTED"),
        "If the volume is new, run `replctl mount VOL DIR --mkfs ext4` on the primary.",
    ),
    "HOLDS_DATA": "Leave out `--mkfs` to mount what is there. If the data has no value, clear it "
    "as the message says.",
    "MKFS_FAILED": "The message quotes mkfs. Remove the cause, such as a volume that is too small "
    "for the filesystem, and try again.",
    "FSCK_FAILED": "If the data matters, copy the device first, because a repair changes both "
    "replicas. Then run the repair that the message gives.",
    "TOOL_MISSING": "Install the program that the message names, on both nodes.",
    "MOUNT_HIDES_FILES": "A program has probably written there while the volume was not mounted. "
    "Stop the services, and move the files away.",
    "MOUNT_FORCED_OFF": "Unsynced writes are lost, as in a crash. Add whatever used the mount to "
    "the volume's `start` list, so that it is stopped first.",
    "DEVICE_NOT_SYNCED": "If no other node has been primary and the device is still attached, "
    "promote this node again, and unmount. Otherwise its unsynced writes are lost, as in a crash.",
    "NO_SERVICES": "Give the volume a `start` list, with `replctl set` or in the files of both "
    "nodes. Or use `replctl mount`.",
    "SERVICE_FAILED": "`replctl events VOL` gives the cause. Remove it. The step is tried again "
    "by itself, and `replctl services start VOL` tries at once.",
    "SERVICE_UNAVAILABLE": "Provide the directory, unit, program or interface on the node that "
    "reports it. If the interface has no carrier, check its cable.",
    **dict.fromkeys(
        ("SERVICES_MISSING", "SERVICES_DIFFER"),
        "Give the volume the same `start` list on both nodes.",
    ),
    "MOUNT_THAWED": "A backup that relied on the freeze is not consistent. Repeat it.",
    "MOUNT_OPTIONS_PENDING": "Stop what uses the mount. Then run `replctl services stop VOL` and "
    "`replctl services start VOL`.",
    "FILESYSTEM_NOT_GROWN": "Remove the cause that the text gives. Then run `replctl services "
    "stop VOL` and `replctl services start VOL`, which grows an ext4 unmounted if need be.",
    "MOUNT_STAYS": "Run `replctl set VOL start+=mount:DIR`. For a volume in files, add "
    '`start = ["mount:DIR"]` on both nodes, unmount it, reload, and restart the volume on each. '
    "A new volume gets that from `--mount DIR`.",
    "PEER_UNFIT": "Repair that node's disk as the message says, and switch again.",
    "LETTING_GO": "Unsynced writes are lost, as in a failover. If the node serves again, its "
    "services start by themselves. Repeat a plain `replctl mount` or `replctl attach`.",
    "SWITCH_FAILED": "Run `replctl status VOL` on both nodes. Remove the cause and switch again. "
    "If no node is primary, promote one.",
}
