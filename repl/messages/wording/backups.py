"""What to do about the codes of backups and their stores."""

REMEDIES = {
    "NO_SUCH_STORE": "Check the address, and that its disk is mounted. Only if there never was a "
    "store, make one with `replctl backup init`.",
    "NO_SUCH_BACKUP": "Take an id from `replctl backup list STORE`.",
    "STORE_EXISTS": "Use the store that is there, or name an empty directory or prefix.",
    "STORE_FORMAT": "Use the release that made the store, or a newer one.",
    "STORE_CREDENTIALS": "Set `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` in the environment, "
    "or in the file of `--credentials-file`.",
    "STORE_DENIED": "Check the directory's permissions. For S3, check the credentials, their "
    "rights and this machine's clock.",
    "STORE_FULL": "Make room in the store, and repeat the command. Published backups are whole.",
    "STORE_FAILED": "Check the store's disk or server, and repeat the command. Published backups "
    "are whole.",
    "STORE_DIFFERS": "Give both nodes the same store, and check that its disk is mounted. After "
    "you have replaced a store, back up once by hand.",
    "BACKUP_TAKEN_OVER": "On the secondary, see the cause with `replctl backup list STORE`.",
    "BACKUP_FAILED": "Follow the advice of `replctl status VOL`.",
    "BACKUP_OVERDUE": "Run `replctl backup create VOL STORE`. It makes a backup, or says why not.",
    "BACKUP_KEY_FILE": "Check the path and the permissions of `--key-file`.",
    "BACKUP_WRONG_KEY": "Use the key file that `replctl backup init` used.",
    "BACKUP_DAMAGED": "Run `replctl backup check STORE --read-data`, and then back up again. That "
    "heals each chunk whose data the volume still has. `replctl backup restore --salvage` reads "
    "the rest of a backup that stays damaged.",
    "DATA_DAMAGED": "Run `replctl verify VOL --heal` with both nodes in sync. For what stays "
    "lost, it names the newest snapshot or backup. Write that range again, and repeat the backup.",
    "BACKUP_INTERRUPTED": "See `dmesg` for a lack of memory. A schedule tries again by itself.",
    "BACKUP_FOREIGN": "If a far site has taken over, follow its backups. After a rehearsal, run "
    "`replctl backup create VOL STORE --overrule`.",
    "BACKUP_HEALED": "Find out why the store loses data, and run `replctl backup check STORE "
    "--read-data`.",
    "BACKUP_DIFFERED": "Run `replctl verify VOL`. The earlier backups have the other bytes.",
    "LINES_COMPETE": "Name a backup by its id. `replctl backup list STORE` shows the lines.",
    "STANDBY_OTHER_LINE": "If that line has the data to keep, run `replctl backup follow` with "
    "`--line`. The standby keeps its present data as a snapshot.",
    "STANDBY_AHEAD": "Back the source up. To go back to the older backup, repeat `replctl backup "
    "follow`.",
    "ACTIVATION_UNMARKED": "The daemon tries again by itself. If the store is lost for good, run "
    "`replctl backup mark VOL --give-up`.",
    "RESTORE_INTERRUPTED": "The volume gets its former data back by itself. Remove the cause that "
    "the message names, and repeat the command on the primary.",
    "RESTORE_TOO_LARGE": "Run `replctl volume grow VOL SIZE`, or name a larger volume.",
    "IS_STANDBY": "Run `replctl backup activate VOL` first, or use another volume.",
    "NOT_STANDBY": "`replctl status VOL` shows what the volume is.",
    "STANDBY_FAILED": "Run `replctl backup update VOL` on the primary, and follow its advice. The "
    "daemon tries again by itself.",
    "RESTORE_FILE": "Name a new file in a directory that has room.",
}
