"""Backups, their stores, and standbys."""

from repl.messages.wording import Code

CODES = {
    "NO_SUCH_STORE": Code(
        error="The directory or prefix holds no backup store.",
        remedy="Check the address, and that its disk is mounted. Only if there never was a store, "
        "make one with `replctl backup init`.",
    ),
    "NO_SUCH_BACKUP": Code(
        error="The store has no backup with that id.",
        remedy="Take an id from `replctl backup list STORE`.",
    ),
    "STORE_EXISTS": Code(
        error="The place for a new backup store is not empty.",
        remedy="Use the store that is there, or name an empty directory or prefix.",
    ),
    "STORE_FORMAT": Code(
        error="The backup store has a format that this release does not know.",
        remedy="Use the release that made the store, or a newer one.",
    ),
    "STORE_CREDENTIALS": Code(
        error="The credentials for S3 are missing or malformed.",
        remedy="Set `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` in the environment, or in the "
        "file of `--credentials-file`.",
    ),
    "STORE_DENIED": Code(
        error="The backup store refuses this user or these credentials.",
        remedy="Check the directory's permissions. For S3, check the credentials, their rights "
        "and this machine's clock.",
    ),
    "STORE_FULL": Code(
        error="The backup store is full.",
        remedy="Free some space in the store, and repeat the command. Completed backups are not "
        "affected.",
    ),
    "STORE_FAILED": Code(
        error="The backup store cannot be reached, or keeps failing.",
        remedy="Check the store's disk or server, and repeat the command. Completed backups are "
        "not affected.",
    ),
    "STORE_DIFFERS": Code(
        error="The store at this name or path is not the one that the peer uses, or not the one "
        "that was there before.",
        remedy="Give both nodes the same store, and check that its disk is mounted. After you "
        "have replaced a store, back up once by hand.",
    ),
    "BACKUP_TAKEN_OVER": Code(
        event=("warning", "The secondary failed at a backup, so the primary makes it."),
        remedy="On the secondary, see the cause with `replctl backup list STORE`.",
    ),
    "BACKUP_FAILED": Code(
        event=("error", "A scheduled backup or its prune has failed, and is tried again."),
        remedy="Follow the advice of `replctl status VOL`.",
    ),
    "BACKUP_OVERDUE": Code(
        event=("error", "A volume has had no backup for two periods of its schedule."),
        remedy="Run `replctl backup create VOL STORE`. It makes a backup, or says why not.",
    ),
    "BACKUPS_EXPIRING": Code(
        event=(
            "warning",
            "A schedule's new `keep` or period keeps fewer backups. The others go after a day.",
        ),
        remedy="`replctl status VOL` names them. To keep them, put the earlier `keep` back.",
    ),
    "BACKUP_KEY_FILE": Code(
        error="The key file cannot be read or written, or holds no key.",
        remedy="Check the path and the permissions of `--key-file`.",
    ),
    "BACKUP_WRONG_KEY": Code(
        error="The key is missing, or is not the store's.",
        remedy="Use the key file that `replctl backup init` used.",
    ),
    "BACKUP_DAMAGED": Code(
        error="An object of the backup store is missing, changed or unreadable.",
        event=("error", "A check has found a backup that cannot be restored completely."),
        remedy="Run `replctl backup check STORE --read-data`, and then back up again. That heals "
        "each chunk whose data the volume still has. `replctl backup restore --salvage` reads the "
        "rest of a backup that stays damaged.",
    ),
    "DATA_DAMAGED": Code(
        error="A backup has found a damaged block in the volume, and no replica can supply a good "
        "copy.",
        remedy="Run `replctl verify VOL --heal` with both nodes in sync. For a range that it "
        "cannot repair, it names the newest snapshot or backup that has the data. Write that "
        "range again, and repeat the backup.",
    ),
    "BACKUP_INTERRUPTED": Code(
        error="A process that the daemon ran for a backup ended without a result.",
        remedy="See `dmesg` for a lack of memory. A schedule tries again by itself.",
    ),
    "BACKUP_FOREIGN": Code(
        error="A schedule finds that a standby of its volume has been activated, or that its "
        "volume is blank while the store has data under the same name.",
        remedy="If a far site has taken over, follow its backups. After a rehearsal, run `replctl "
        "backup create VOL STORE --overrule`. A blank volume is backed up once it has data.",
    ),
    "BACKUP_HEALED": Code(
        event=("warning", "A backup has stored chunks again that the store had lost."),
        remedy="Find out why the store loses data, and run `replctl backup check STORE "
        "--read-data`.",
    ),
    "BACKUP_DIFFERED": Code(
        event=("warning", "A backup has found changes that the change tracking had missed."),
        remedy="Run `replctl verify VOL`. The earlier backups have different data in those places.",
    ),
    "LINES_COMPETE": Code(
        error="The volume's backups have forked, and each fork has data that the other lacks. "
        "Or the store has only backups of another cluster's volume of that name. Or a clone of "
        "both nodes has backed up into the store. Or the backup is of a volume that was renamed "
        "in the files.",
        remedy="Name a backup by its id. `replctl backup list STORE` shows each backup's fork as "
        "`FORK`.",
    ),
    "LATEST_SUPERSEDED": Code(
        error="A standby of the volume was activated after its newest backup.",
        remedy="Back the volume up at the site that has taken over. If that site is lost, name a "
        "backup by its id. After a rehearsal, run `replctl backup create VOL STORE --overrule`.",
    ),
    "SET_INCOMPLETE": Code(
        error="The store lacks one of the backups that were taken together at one instant.",
        remedy="Back the volumes up again. To restore what is left, name a backup by its id.",
    ),
    "SETTING_NOT_RESTORED": Code(
        error="A volume was restored by `backup restore --all` without one of its settings.",
        remedy="Remove the cause that the message names, and run the `replctl set` that it prints.",
    ),
    "DELETION_UNMARKED": Code(
        event=(
            "warning",
            "The deletion or undeletion of a volume is not recorded in its backup store yet.",
        ),
        remedy="The daemon tries again by itself. See the cause with `replctl backup list STORE`.",
    ),
    "STANDBY_OTHER_LINE": Code(
        error="The newest backup of a standby's source is on another fork than the one that the "
        "standby follows, or has another volume's name.",
        remedy="If that fork has the data to keep, run `replctl backup follow` with `--line`. The "
        "standby keeps its present data as a snapshot.",
    ),
    "STANDBY_OF_SET": Code(
        error="The source of a standby is backed up at one instant with other volumes, and "
        "standbys cannot keep to one instant.",
        remedy="After a disaster, run `replctl backup restore --all STORE`. For a standby, keep "
        "the service's data on one volume.",
    ),
    "STANDBY_AHEAD": Code(
        error="The store has lost the backup that a standby holds, and has no later one.",
        remedy="Back the source up. To go back to the older backup, repeat `replctl backup "
        "follow`.",
    ),
    "ACTIVATION_UNMARKED": Code(
        event=("warning", "The activation of a standby is not recorded in the backup store yet."),
        remedy="The daemon tries again by itself. If the store is lost for good, run `replctl "
        "backup mark VOL --give-up`.",
    ),
    "RESTORE_INTERRUPTED": Code(
        error="A restore onto a volume did not finish, and its writes are undone.",
        event=("warning", "A restore did not finish, and its writes are undone."),
        remedy="The volume gets its former data back by itself. Remove the cause that the message "
        "names, and repeat the command on the primary.",
    ),
    "RESTORE_TOO_LARGE": Code(
        error="The backup is larger than the volume.",
        remedy="Run `replctl volume grow VOL SIZE`, or name a larger volume.",
    ),
    "BACKUP_ON_FOLLOWER": Code(
        error="Of three replicas, only the primary and the secondary make backups.",
        remedy="Run the command on the volume's primary, or on any node without `--here`.",
    ),
    "IS_STANDBY": Code(
        error="The volume is a standby, which only takes the backups that it follows.",
        remedy="Run `replctl backup activate VOL` first, or use another volume.",
    ),
    "NOT_STANDBY": Code(
        error="The command needs a standby, and the volume is an ordinary one.",
        remedy="`replctl status VOL` shows what the volume is.",
    ),
    "STANDBY_FAILED": Code(
        event=("warning", "A standby could not look for a new backup, or not apply it."),
        remedy="Run `replctl backup update VOL` on the primary, and follow its advice. The daemon "
        "tries again by itself.",
    ),
    "RESTORE_FILE": Code(
        error="The file for a restore exists already, or cannot be written.",
        remedy="Name a new file in a directory with enough free space.",
    ),
    "BACKUP_PUBLISHED": Code(event=("info", "This node has made a backup.")),
}
