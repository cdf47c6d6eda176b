# The storage type `repl` for Proxmox VE 8 and 9. docs/operations/proxmox.md is its manual.
#
# Each disk is a volume whose owner's label is proxmox/STORAGE/DISK. The plugin finds a volume only
# by that label, so it never touches another. The daemon keeps the rules that guard data. The plugin
# adds the one fact that the daemon lacks: which node Proxmox counts as a guest's owner.
#
# A template's disk is a volume with the label base-ID-NAME. Each clone and each activation gets a
# new snapshot of it, and so has what the volume has at that time. The disk is thus read-only and
# has no holder, and no clone depends on it.
#
# Later versions of Proxmox append arguments to methods, so each signature ends with `@`.
package PVE::Storage::Custom::ReplPlugin;

use 5.036;

use parent qw(PVE::Storage::Plugin);

use Compress::Zlib qw(crc32);
use JSON ();
use List::Util qw(any first max min uniq);

use PVE::INotify;
use PVE::Storage::Custom::Repl::Copies qw(
    check_at_end_of check_at_end_of_block confirm_copy expect_rewrite forget_copy is_being_filled
    is_task refuse_lost_rewrite sync_rewrite watch_copy watch_with_ram
);
use PVE::Storage::Custom::Repl::Daemon qw(
    checked fail has_code is_interruption number open_device patiently refuse_old_daemon unless_code
);
use PVE::Storage::Custom::Repl::Files qw(
    guarded_task_link random_hex record_snapshot record_undos recorded_snapshot recorded_undos
    replace_link targets_of_tasks task_link with_lock_of
);
use PVE::Storage::Custom::Repl::Guests qw(
    are_shared disks_used_by guests_snapshots is_configured is_hibernating is_kept_snapshot
    is_migrating is_parent_snapshot is_snapshot_with_ram is_unfinished_snapshot may_be_used_on
    snapshot_sections times_of unsafe_source_of unsafe_writer_of users_of why_not_taken
);
use PVE::Storage::Custom::Repl::Mounts qw(
    expect_mount require_replayed_journal with_device_to_mount
);
use PVE::Storage::Custom::Repl::Status qw(space warn_of_cluster warn_of_disk);
use PVE::Storage::Custom::Repl::Stream qw(device_bytes read_size receive_device send_device);

# The versions of Proxmox's storage API with which the plugin has run.
my $API_MIN = 11;
my $API_MAX = 15;

my $DEFAULT_SOCKET = '/run/repl/repld.sock';
my $STREAM_FORMAT = 'raw+size';

my $VMID = qr/[1-9][0-9]{0,8}/;
# Without a dot, which would look like a format, or like the suffix of a volume's name.
my $DISK_KIND = qr/[A-Za-z0-9][A-Za-z0-9_-]{0,127}/;
my $DISK_NAME = qr/(vm|base)-($VMID)-($DISK_KIND)/;
# The kinds that Proxmox names itself. A user can give a disk the same names.
my $FLEECING_KIND = qr/fleece-[0-9]{1,9}/;
my $OWN_KIND = qr/disk-[0-9]{1,9}|cloudinit|state-[A-Za-z0-9_-]{1,40}|$FLEECING_KIND/;
# A volume's name has up to 63 characters, may need a suffix, and becomes part of a socket's path.
my $VOLUME_STEM_MAX = 50;
my $VOLUME_NAME = qr/[A-Za-z0-9][A-Za-z0-9._-]{0,62}/;
my $NODE_NAME = $VOLUME_NAME;
my $SNAPSHOT_NAME = qr/[A-Za-z0-9][A-Za-z0-9._-]{0,63}/;
my $SOCKET_PATH = qr{/[A-Za-z0-9._/-]+};

my $BLOCK_BYTES = 4096;
my $VOLUME_BYTES_MIN = 1 << 20;

# Proxmox waits only 10 s for a storage's lock, which is too short for many tasks at once. Its
# holder is aborted after 60 s, and the lock of a dead one expires after 120 s.
my $LOCK_WAIT_S = 150;
my $LISTING_WAIT_S = 8;
# The limit for a blank volume. A copy has none, because its time depends on its data.
my $CREATE_WAIT_S = 60;
my $PROGRESS_PERIOD_S = 5;
my $DELETE_WAIT_S = 5;
# How long a step that can be repeated waits for a failover, or for a daemon that restarts.
my $SETTLE_WAIT_S = 30;
# How long a guest's start waits for a primary, as after a boot of the whole cluster.
my $ACTIVATE_WAIT_S = 90;
my $GROW_WAIT_S = 60;
my $SNAPSHOT_LIST_TIMEOUT_S = 40;
# How long a new snapshot may take to be listed. Its guest may be frozen meanwhile.
my $NEW_SNAPSHOT_WAIT_S = 5;

# The errors of a cluster that is starting or failing over.
my @UNSETTLED = qw(
    CATALOGUE_UNAVAILABLE DAEMON_UNREACHABLE NODE_SILENT NODE_UNREACHABLE NOT_PRIMARY SHUTTING_DOWN
    VOLUME_BUSY WORKER_SILENT
);

# The storage type.

# Proxmox refuses a plugin with a higher number than its own, and warns about a lower one.
sub api (@) {
    my $host_version = PVE::Storage->can('APIVER');
    return $host_version ? min($host_version->(), $API_MAX) : $API_MIN;
}

sub type (@) {
    return 'repl';
}

sub plugindata (@) {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

# All plugins share one namespace for their properties.
sub properties (@) {
    return {
        'repl-replicas' => {
            description => 'The number of replicas of a new disk. By default that of the cluster.',
            type => 'integer',
            minimum => 2,
            maximum => 3,
        },
        'repl-socket' => {
            description => 'The control socket of repld.',
            type => 'string',
            default => $DEFAULT_SOCKET,
        },
    };
}

sub options (@) {
    my @names = qw(repl-replicas repl-socket bwlimit content disable nodes shared);
    return { map { $_ => { optional => 1 } } @names };
}

# Proxmox implies `shared` only for its own types.
sub on_add_hook ($class, $storeid, $scfg, @) {
    $scfg->{shared} //= 1;
    return;
}

sub activate_storage ($class, $storeid, $scfg, @) {
    if (!$scfg->{shared}) {
        my $why = 'Proxmox would copy its disks at a migration, and then delete the originals';
        my $next = "pvesm set $storeid --shared 1";
        fail('USAGE', "The storage $storeid must be shared.", $why, $next);
    }
    my $node = daemon($scfg)->get('cluster/owned')->{node};
    if ($node ne this_node()) {
        my $what = 'Proxmox calls this node ' . this_node() . ", but repld calls it $node.";
        my $next = 'join the machine to the cluster under its name in Proxmox';
        fail('WRONG_NODE_NAME', $what, 'the names decide which node may write to a disk', $next);
    }
    return 1;
}

sub status ($class, $storeid, $scfg, @) {
    my $cluster = daemon($scfg)->get('cluster');
    warn_of_cluster($cluster, $storeid);
    my $replicas = number($scfg->{'repl-replicas'} // $cluster->{default_replicas});
    return (space($cluster, $replicas, values disks_in($cluster, $storeid)->%*), 1);
}

# By a template's disk: the process that has asked whether it can be copied, and has not activated
# it since. Proxmox asks before each copy, but then imports an EFI disk without an activation.
my %copier_of;

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snapname = undef, @) {
    $copier_of{"$storeid:$volname"} = $$ if $feature eq 'copy' && is_template($volname, $snapname);
    my @features =
          $snapname ? qw(clone copy snapshot)
        : is_base($volname) ? qw(clone copy sparseinit)
        : qw(copy rename snapshot sparseinit template);
    return (any { $_ eq $feature } @features) ? 1 : 0;
}

# The storage's lock.

# While this process has the lock, `steps` has what is to be done once it is released.
my %after_lock;

# Only the choice of a name needs the lock. A copy may take minutes, and Proxmox would abort it
# after one. So the methods put off their slow steps, and Proxmox's call returns after those.
sub cluster_lock_storage ($class, $storeid, $is_shared, $timeout_s, @action) {
    my @steps;
    my $result;
    {
        local $after_lock{steps} = \@steps;
        $timeout_s ||= $LOCK_WAIT_S;
        $result = $class->SUPER::cluster_lock_storage($storeid, $is_shared, $timeout_s, @action);
    }
    $_->() for @steps;
    return $result;
}

# Run a step as soon as this process does not have the storage's lock.
sub unlocked ($step) {
    return $step->() if !$after_lock{steps};
    push $after_lock{steps}->@*, $step;
    return;
}

# Names.

sub parse_volname ($class, $volname, @) {
    my ($prefix, $vmid, $kind) = $volname =~ /\A$DISK_NAME\z/;
    if (!$vmid) {
        my $why = "a name is vm-ID- or base-ID-, and then up to 128 letters, digits, '-' or '_'";
        fail('USAGE', "'$volname' is not the name of a disk.", $why);
    }
    my $type = with_device_to_mount('images');
    return ($type, "$prefix-$vmid-$kind", $vmid, undef, undef, is_base($volname), 'raw');
}

sub is_base ($volname) {
    return $volname =~ /\Abase-/ ? 1 : undef;
}

sub is_cloud_init ($volname) {
    return $volname =~ /\Avm-$VMID-cloudinit\z/ ? 1 : 0;
}

# Return whether Proxmox means the present data of a template's disk.
sub is_template ($volname, $snapname) {
    return is_base($volname) && !$snapname;
}

# By task and label: the id of the volume to which that task has given the label.
my %labelled_volume;

# A task can stall until its new disk has been replaced, and its cleanup would delete the other one.
# For pvedaemon itself, each request may mean another disk.
sub keep_label_with ($label, $id) {
    $labelled_volume{$$}{$label} = $id if is_task();
    return;
}

# By process and disk: the volume whose path Proxmox has got while the labels could not be read.
my %assumed_volume;

# Proxmox also asks for the path of a cloud-init disk that it is about to create, and version 8 asks
# before it activates a guest's disks. A template's path exists only once this process has activated
# the disk, because an earlier activation may have the data from before a restore.
sub path ($class, $scfg, $volname, $storeid, $snapname = undef, @) {
    my ($vtype, $name, $vmid) = $class->parse_volname($volname);
    my $daemon = daemon($scfg);
    my $listing = $daemon->get('cluster/owned');
    my $disk = disks_in($listing, $storeid)->{$name};

    # No activation follows `pvesm path`, so nothing would notice that the label is out of date.
    $disk = current_or_open_disk($daemon, $storeid, $name)
        if $listing->{stale} && is_called_by(qr/\APVE::CLI::pvesm::/);
    attach($storeid, $scfg, $name, undef) if $disk && !$snapname && must_activate($daemon, $disk);
    my $volume =
        $disk ? volume_of($disk) : free_volume_name($daemon->get('cluster'), $storeid, $name);
    $assumed_volume{$$}{"$storeid:$name"} //= $volume if $listing->{stale};
    my $path =
          is_template($name, $snapname)
        ? guarded_task_link($daemon->link_path($volume))
        : $daemon->guarded_path(with_snapshot($volume, $snapname));
    my $plain_path = $daemon->device_path($volume);
    $path = $plain_path if is_asked_whether_in_use() && is_configured($plain_path);
    return wantarray ? ($path, $vmid, $vtype) : $path;
}

# A live import, and that of an EFI disk, read their source without an activation. A device that has
# stayed open since a migration would serve them its old cache. Without a device, they fail.
sub must_activate ($daemon, $disk) {
    return ($copier_of{ $disk->{volid} } // 0) == $$ if is_base($disk->{volname});
    return 0 if is_being_filled($disk->{volid}) || !is_called_by(qr/\Acreate_disks\z/);
    return $daemon->has_device(volume_of($disk));
}

# Before it deletes a disk, Proxmox compares its path with the text of each drive that was
# configured by hand. It opens nothing then, so that path needs no guard.
sub is_asked_whether_in_use () {
    return is_called_by(qr/::is_volume_in_use\z/);
}

# Return whether the full name of a running function matches. Proxmox gives no reason for a call.
sub is_called_by ($pattern) {
    my $depth = 0;
    while (my $function = (caller ++$depth)[3]) {
        return 1 if $function =~ $pattern;
    }
    return 0;
}

sub list_images ($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my $disks = disks_in(daemon($scfg)->get('cluster/owned'), $storeid);
    my @images = map {
        +{
            volid => $_->{volid},
            vmid => $_->{vmid},
            size => $_->{size_bytes},
            format => 'raw',
        }
    } values $disks->%*;
    if ($vollist) {
        my %is_wanted = map { $_ => 1 } $vollist->@*;
        return [grep { $is_wanted{ $_->{volid} } } @images];
    }
    return [grep { !defined $vmid || $_->{vmid} eq $vmid } @images];
}

sub volume_size_info ($class, $scfg, $storeid, $volname, $timeout = undef, @) {
    confirm_copy("$storeid:$volname");
    my $listing = daemon($scfg)->get('cluster/owned', $timeout);
    my $size = disk_in($listing, $storeid, $volname)->{size_bytes};
    return wantarray ? ($size, 'raw', $size, undef) : $size;
}

sub find_free_diskname ($class, $storeid, $scfg, $vmid, @) {
    my $disks = disks_in(current(daemon($scfg), 'cluster/owned'), $storeid);
    my $index = 0;
    $index++ while $disks->{"vm-$vmid-disk-$index"} || $disks->{"base-$vmid-disk-$index"};
    return "vm-$vmid-disk-$index";
}

sub rename_volume ($class, $scfg, $storeid, $volname, $new_vmid, $new_volname = undef, @) {
    refuse_base($volname, 'renamed');
    my $daemon = daemon($scfg);
    my $disk = current_disk($daemon, $storeid, $volname);
    $new_volname ||= $class->find_free_diskname($storeid, $scfg, $new_vmid);
    my $name = $class->name_for_guest($new_volname, $new_vmid);
    relabel($daemon, $disk, label($storeid, $name));
    return "$storeid:$name";
}

# Proxmox takes a failure to mean that the disk has its old name, but a request without an answer
# may have changed the label. So repeat it until the outcome is known.
sub relabel ($daemon, $disk, $label) {
    my @unanswered = (@UNSETTLED, 'ORDER_UNCERTAIN');
    my $request = sub { $daemon->post('cluster/set', identity($disk), owner => $label) };
    my $is_changed = eval { patiently($SETTLE_WAIT_S, \@unanswered, $request); 1 };
    return keep_label_with($label, $disk->{id}) if $is_changed;
    die $@ if !has_code($@, \@unanswered) && !is_interruption($@);
    my $what = "$disk->{volid} may have the label $label now, under which its guest lacks it.";
    my $next = "before you repeat the task, run:  replctl set $disk->{name} --owner $disk->{owner}";
    return fail('ORDER_UNCERTAIN', $what, 'repld or etcd has not confirmed the change', $next);
}

# Return a new name without its taint. Die unless it belongs to the guest, if one is given.
sub name_for_guest ($class, $volname, $vmid) {
    my (undef, $name, $owner) = $class->parse_volname($volname);
    fail('USAGE', "$name cannot be a disk of guest $vmid.") if $vmid && $owner ne $vmid;
    if (is_base($name)) {
        my $why = 'only the conversion to a template gives a disk such a name';
        fail('USAGE', "A disk cannot be called $name.", $why, "begin the name with vm-$owner-");
    }
    return $name;
}

sub refuse_base ($volname, $participle) {
    return if !is_base($volname);
    my $why = "a template's disk is read-only";
    return fail('USAGE', "$volname cannot be $participle.", $why, 'do that with a clone of it');
}

# Creation and deletion.

# By a volume's id: the process that has created it. A forked task inherits this.
my %creator_of;

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $volname, $size_kib, @) {
    fail('USAGE', "A disk has the format raw, not $format.") if ($format // 'raw') ne 'raw';
    my $size_bytes = volume_bytes(1024 * checked($size_kib, qr/[0-9]{1,15}(?:\.[0-9]+)?/, 'size'));
    $volname ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    my $name = $class->name_for_guest($volname, $vmid);
    my $daemon = daemon($scfg);
    require_not_lost($daemon, disks_of_guest($daemon, $vmid)) if $name =~ /\Avm-$VMID-state-/;
    create_disk($daemon, $storeid, $scfg, $name, size_bytes => $size_bytes);
    return $name;
}

# The guest's disks may be on other storages of this type.
sub disks_of_guest ($daemon, $vmid) {
    my $listing = current($daemon, 'cluster/owned');
    my @labels = map { $_->{owner} // '' } $listing->{volumes}->@*;
    my @storeids = uniq map { m{\Aproxmox/([^/]+)/} } @labels;
    my @disks = map { values disks_in($listing, $_)->%* } @storeids;
    return disks_used_by($vmid, @disks);
}

# From its saved memory, a guest with a failed device would go on with a working one.
sub require_not_lost ($daemon, @disks) {
    my $lost = first_lost($daemon, @disks) or return;
    my $what = "The guest's memory cannot be saved.";
    my $why = "this node has lost $lost->{volname}, which may lack writes that the guest has made";
    return fail('HOLD_LOST', $what, $why, 'stop the guest, and start it again');
}

# Return one of these disks whose device on this node has failed, or is about to.
sub first_lost ($daemon, @disks) {

    # In the opposite order, a device could fail between the two questions.
    my $lost = first { is_about_to_fail($daemon, $_) } @disks;
    my $failed = still_open($daemon->post('failed-devices'));
    return $lost // first { $failed->{ $_->{name} } } @disks;
}

# Return by volume the failed devices that are still open. Release 0.5 cannot tell.
sub still_open ($failures) {
    return $failures->{open} // refuse_old_daemon();
}

# Return whether this node has a device of the disk, but no longer its hold.
sub is_about_to_fail ($daemon, $disk) {
    my $volume = volume_of($disk);
    return 0 if !$daemon->has_device($volume);
    return patiently($SETTLE_WAIT_S, \@UNSETTLED, sub { !(holds($daemon, $volume))[0] });
}

# Create a disk with this `size_bytes`, or as a copy of this `source`.
sub create_disk ($daemon, $storeid, $scfg, $name, %content) {
    my $cluster = current($daemon, 'cluster');
    refuse_taken($cluster, $storeid, $name);
    my %request = (
        %content,
        name => free_volume_name($cluster, $storeid, $name),
        owner => label($storeid, $name),
        settings => $scfg->{'repl-replicas'} ? 'replicas=' . number($scfg->{'repl-replicas'}) : '',
        allow_degraded => JSON::true,
        wait_s => 0,
    );
    my $entry = eval { begin_creation($daemon, %request) };

    # Proxmox takes a failure to mean that there is no disk.
    if (!$entry) {
        my $error = $@;
        die $error if has_code($error, ['VOLUME_EXISTS']);
        undo_and_die($error, sub { cancel_creation($daemon, $storeid, $name) });
    }
    $creator_of{ $entry->{id} } = $$;
    keep_label_with($request{owner}, $entry->{id});
    my $undo = sub { unless_code(['NO_SUCH_VOLUME'], sub { delete_volume($daemon, $entry) }) };
    unlocked(sub { eval { await_creation($daemon, $entry); 1 } or undo_and_die($@, $undo) });
    return;
}

# Without an answer, the volume's id is unknown, and the storage's lock may have expired. So a disk
# with this name may be another task's, and is deleted only while it cannot have been written to.
sub cancel_creation ($daemon, $storeid, $name) {
    my $disk = disks_in(current($daemon, 'cluster'), $storeid)->{$name} or return;
    return delete_volume($daemon, $disk) if $disk->{is_creating};
    warn "repl: $disk->{volid} exists. Unless another task has created it, it is left over.\n";
    return;
}

sub refuse_taken ($listing, $storeid, $name) {
    return if !disks_in($listing, $storeid)->{$name};
    return fail('VOLUME_EXISTS', "$storeid:$name exists already.", '', "pvesm list $storeid");
}

sub undo_and_die ($error, $undo) {
    eval { $undo->(); 1 } or warn $@;
    die $error;
}

# Return the new volume's entry. A blank volume gets a replica on this node if that has enough free
# space. A copy is left to the cluster, which makes it where its source is.
sub begin_creation ($daemon, %request) {
    my $create_here = sub { $daemon->post('cluster/create', %request, nodes => this_node()) };
    my $begun = $request{source} ? undef : unless_code(['NO_PLACE'], $create_here);
    $begun //= $daemon->post('cluster/create', %request);
    return $begun->{entry};
}

# Return when the volume admits clients. The daemon fails a creation that is stuck, if it can ask
# all its nodes. Otherwise it answers at once, and the node that is down may never return.
sub await_creation ($daemon, $entry) {
    my %request = (
        identity($entry),
        allow_degraded => JSON::true,
        only_wait => JSON::true,
        wait_s => $entry->{source} ? $PROGRESS_PERIOD_S : $CREATE_WAIT_S,
    );
    my $wait = sub {
        my $answer = $daemon->post('cluster/create', %request);
        refuse_stuck($answer) if $entry->{source};
        return $answer;
    };
    my $result = outwait_lag($wait);
    while ($result->{entry}{is_creating}) {
        my $why = describe_lags($result);
        if (!$entry->{source}) {
            fail('TIMED_OUT', "$entry->{name} was not created in time.", $why, 'replctl list');
        }
        warn "repl: waiting for $entry->{name}: $why\n";
        $result = outwait_lag($wait);
    }
    warn "repl: $_\n" for $result->{notes}->@*;
    return;
}

# The daemon deletes a creation that it fails, so only its first error tells why.
sub outwait_lag ($wait) {
    my $lag;
    my $attempt = sub {
        my $answer = eval { $wait->() };
        return $answer if $answer;
        $lag = $@ if has_code($@, ['NODE_LAGS']);
        die $@;
    };
    my $result = eval { patiently($SETTLE_WAIT_S, [@UNSETTLED, 'NODE_LAGS'], $attempt) };
    return $result if $result;
    die $lag && has_code($@, ['NO_SUCH_VOLUME']) ? $lag : $@;
}

sub refuse_stuck ($result) {
    return if !$result->{entry}{is_creating} || !any { $_->{is_stuck} } $result->{waiting}->@*;
    my $what = "The copy $result->{entry}{name} cannot be finished.";
    return fail('NODE_LAGS', $what, describe_lags($result), 'repeat the task');
}

sub describe_lags ($result) {
    return join '; ', map { describe_lag($_) } $result->{waiting}->@*;
}

sub describe_lag ($lag) {
    my $progress = defined $lag->{percent} ? " ($lag->{percent} %)" : '';
    return "$lag->{node}: $lag->{why}$progress";
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    unlocked(sub { delete_disk(daemon($scfg), $storeid, $volname) });
    return;
}

sub delete_disk ($daemon, $storeid, $volname) {
    forget_copy("$storeid:$volname");
    my $disk = unless_code(['NO_SUCH_VOLUME'], sub { current_disk($daemon, $storeid, $volname) });
    return if !$disk;

    # A volume that no node serves can still be deleted. The daemon refuses one that is in use.
    unless_code(\@UNSETTLED, sub { vacate($daemon, $disk) });

    my %purge = is_own_fleecing_image($disk) ? (purge => JSON::true, is_live => JSON::true) : ();
    my $delete = sub { delete_volume($daemon, $disk, %purge) };
    return if unless_code(['VOLUME_IN_USE'], $delete);
    await_copies($daemon, volume_of($disk));
    detach_snapshots($daemon, volume_of($disk));

    # A replica may take a moment to notice that its reader has gone.
    patiently($DELETE_WAIT_S, ['VOLUME_IN_USE'], $delete);
    return;
}

# Only a backup creates and deletes such a disk in one task. Frequent backups would push deleted
# disks out of the wastebasket with theirs.
sub is_own_fleecing_image ($disk) {
    return $disk->{kind} =~ /\A$FLEECING_KIND\z/ && ($creator_of{ $disk->{id} } // 0) == $$;
}

# A node that is down deletes its replica when it returns.
sub delete_volume ($daemon, $volume, %purge) {
    return $daemon->post('cluster/delete', identity($volume), %purge, wait_s => $DELETE_WAIT_S);
}

# Wait for the copies of a volume that an operator or a killed task has begun. If one is stuck, the
# caller's next step says how to remove it.
sub await_copies ($daemon, $volume) {
    my @creations = grep { $_->{is_creating} } current($daemon, 'cluster')->{volumes}->@*;
    for my $copy (grep { $_->{source} =~ /\A\Q$volume\E@/ } @creations) {
        unless_code(['NO_SUCH_VOLUME', 'NODE_LAGS'], sub { await_creation($daemon, $copy) });
    }
    return;
}

# Templates and linked clones.

sub create_base ($class, $storeid, $scfg, $volname, @) {
    refuse_base($volname, 'converted again');
    confirm_copy("$storeid:$volname");
    my (undef, $name) = $class->parse_volname($volname);
    my $base = $name =~ s/\Avm-/base-/r;
    my $daemon = daemon($scfg);
    my $convert = sub {
        my $listing = current($daemon, 'cluster/owned');
        refuse_taken($listing, $storeid, $base);
        my $disk = disk_in($listing, $storeid, $name);

        # This also flushes what an import has left in the page cache.
        vacate($daemon, $disk);
        relabel($daemon, $disk, label($storeid, $base));
    };
    unlocked($convert);
    return $base;
}

sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snapname = undef, @) {
    if (!$snapname && !is_base($volname)) {
        my $why = 'it is neither the disk of a template nor a snapshot';
        fail('USAGE', "$volname has no linked clones.", $why, 'make a full clone, with --full');
    }
    my $daemon = daemon($scfg);
    my $disk = current_disk($daemon, $storeid, $volname);
    my $volume = volume_of($disk);
    $daemon->note_snapshot_id(snapshot_to_read($daemon, $disk, $snapname)->{id}) if $snapname;
    my $name = $class->name_for_guest($class->find_free_diskname($storeid, $scfg, $vmid), $vmid);
    my $snapshot = $snapname || take_temporary($daemon, $volume, 'clone');
    my $source = with_snapshot($volume, $snapshot);
    my $create = sub { create_disk($daemon, $storeid, $scfg, $name, source => $source) };
    $snapname ? $create->() : once_listed($create);
    return $name if $snapname;

    # The daemon would delete it only after minutes, in which many clones could reach the limit.
    my $delete = sub { delete_snapshot($daemon, $volume, $snapshot) };
    unlocked(sub { eval { $delete->(); 1 } or warn $@ });
    return $name;
}

# Take a snapshot that the daemon deletes after its last use, and return its name. The daemon knows
# it by the check value of `temporary_name` in repl/api/images.py.
sub take_temporary ($daemon, $volume, $purpose) {
    my $take = sub {
        my $id = checked(snapshot_listing($daemon, $volume)->{volume_id}, qr/[0-9a-f]{16}/, 'id');
        my $stem = "temporary-$purpose-" . random_hex();
        my $name = sprintf '%s-%08x', $stem, crc32("$id $stem");
        $daemon->post("volumes/$volume/snapshot-create", name => $name);
        return $name;
    };
    return patiently($SETTLE_WAIT_S, \@UNSETTLED, $take);
}

# Run a step that uses a new snapshot. A replica that is catching up hears of it a moment later.
sub once_listed ($step) {
    return patiently($SETTLE_WAIT_S, ['NO_SUCH_SNAPSHOT'], $step);
}

# Attach a new snapshot of a template's disk, and return the disk's path, which then leads to it.
# A task that has an earlier snapshot open keeps that one. With `$is_pinned`, the path leads to this
# very device, and later activations leave that attached for as long as this process runs.
sub attach_template ($daemon, $volume, $is_pinned) {
    my $link = $daemon->link_path($volume);
    my $renew = sub {
        my @earlier = grep { /\Atemporary-export-/ } attached_snapshots($daemon, $volume);
        my $name = with_snapshot($volume, take_temporary($daemon, $volume, 'export'));
        once_listed(sub { attach_snapshot($daemon, $name) });
        my $device = $daemon->device_path($name);
        replace_link($link, $device);
        replace_link(task_link($link), $is_pinned ? $device : $link);
        my %has_task = map { $_ => 1 } targets_of_tasks($link);
        return [grep { !$has_task{ $daemon->device_path(with_snapshot($volume, $_)) } } @earlier];
    };

    # Without the lock, a slower task could lead the path back to its older snapshot.
    for my $earlier (with_lock_of($link, $renew)->@*) {
        my $detach = sub { detach($daemon, with_snapshot($volume, $earlier)) };
        unless_code(['ATTACH_BUSY', 'DEVICE_IN_USE'], $detach);
    }
    return task_link($link);
}

# Activation, which decides who may write.

sub activate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, $cache = {}, @) {
    attach($storeid, $scfg, $volname, $snapname);
    return 1 if $snapname || is_base($volname);

    # Proxmox passes one cache for all disks of a guest. No start may fail for lack of a warning.
    my $list = sub { disks_in(daemon($scfg)->get('cluster'), $storeid) };
    my $disks = $cache->{"repl-disks-$storeid"} //= unless_code(\@UNSETTLED, $list) // {};
    warn_of_disk($disks->{$volname}) if $disks->{$volname};
    return 1;
}

# Proxmox resolves this path to a device's number, and mounts that later. If the device were
# detached in between, its number could pass to another disk.
sub map_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    return attach($storeid, $scfg, $volname, $snapname, is_pinned => 1);
}

sub attach ($storeid, $scfg, $volname, $snapname, %options) {
    confirm_copy("$storeid:$volname");
    require_cloud_init_written("$storeid:$volname") if is_cloud_init($volname);
    my $daemon = daemon($scfg);
    require_assumed_volume($daemon, $storeid, $volname);
    my $attach = sub {
        my $disk = current_or_open_disk($daemon, $storeid, $volname);
        if (is_template($volname, $snapname)) {
            delete $copier_of{"$storeid:$volname"};
            return attach_template($daemon, volume_of($disk), $options{is_pinned});
        }

        # QEMU's disks are only activated. An import maps its disk, and syncs it itself.
        if (!$options{is_pinned}) {
            is_new($disk) ? require_checked_copy($disk) : require_saved($daemon, $disk);
        }
        my $snapshot = $snapname && snapshot_to_read($daemon, $disk, $snapname);
        my $name = with_snapshot(volume_of($disk), $snapname);
        pin($daemon, volume_of($disk), $name) if $options{is_pinned};
        $snapname ? attach_snapshot($daemon, $name) : attach_disk($daemon, $disk);
        $daemon->require_same_volume(volume_of($disk));
        $daemon->require_same_snapshot($name, $snapshot->{id}) if $snapshot;
        $daemon->keep_device($name) if $options{is_pinned} && !$snapname && is_for_container();
        watch_writes($scfg, $disk, $options{is_pinned}) if !$snapname;
        return $daemon->device_path($name);
    };
    my $prepare = sub {
        my $path = $attach->();
        return $path if !$options{is_pinned} || !is_about_to_mount();
        my $device = open_device($path);
        my $is_read_only = $snapname || is_base($volname);
        require_replayed_journal($device, with_snapshot($volname, $snapname)) if $is_read_only;
        expect_mount($device);
        return $path;
    };

    # The daemon may complete a pending release after `acquire` has found that hold.
    return patiently($ACTIVATE_WAIT_S, [@UNSETTLED, 'ATTACH_BUSY', 'NOT_ATTACHED'], $prepare);
}

# Return the entry of the snapshot that Proxmox means. The caller must then go by its id.
sub snapshot_to_read ($daemon, $disk, $snapname) {
    await_primary($daemon, $disk);
    return require_snapshot($daemon, $disk, snapshot_name($snapname));
}

# A replica that was away may lack a snapshot, or have an earlier one under its name.
sub await_primary ($daemon, $disk) {
    my $volume = volume_of($disk);
    my $require = sub {
        my $status = $daemon->get("volumes/$volume");
        my @connected = grep { $_->{connection_state} eq 'connected' } $status->{peers}->@*;
        return if any { ($_->{role} // '') eq 'primary' } $status, @connected;
        my $what = "The snapshots of $disk->{volname} cannot be used now.";
        my $why = 'its replica reaches no primary, and may have missed the latest ones';
        return fail('SNAPSHOT_NOT_HELD', $what, $why, "replctl status $volume");
    };
    return patiently($SETTLE_WAIT_S, ['SNAPSHOT_NOT_HELD'], $require);
}

sub is_about_to_mount () {
    return is_called_by(qr/\APVE::LXC::__mountpoint_mount\z/);
}

# Only a container's disk is mounted. A virtual machine's, such as its TPM state, needs its last
# close, which drops the cache that a migration makes stale.
sub is_for_container () {
    return is_called_by(qr/\APVE::LXC::/);
}

# The activation outwaits etcd, but Proxmox keeps its earlier path, which may be another disk's now.
sub require_assumed_volume ($daemon, $storeid, $volname) {
    my $assumed = $assumed_volume{$$}{"$storeid:$volname"} or return;
    my $find = sub { current_or_open_disk($daemon, $storeid, $volname) };
    my $volume = volume_of(patiently($ACTIVATE_WAIT_S, \@UNSETTLED, $find));
    delete $assumed_volume{$$}{"$storeid:$volname"};
    return if $volume eq $assumed;
    my $what = "This task has the path of the volume $assumed, but $volname is $volume now.";
    my $why = "the cluster's catalogue could not be read when the task began";
    return fail('CATALOGUE_UNAVAILABLE', $what, $why, 'repeat the task');
}

# A start writes the image between two activations. The second would replace a failed device, and
# the guest would boot with the former image.
sub require_cloud_init_written ($volid) {
    my $error = sync_rewrite($volid) or return;
    return refuse_lost_rewrite($volid, $error);
}

# Of the existing disks, a task itself writes only to a cloud-init disk, and to one that it maps.
sub watch_writes ($scfg, $disk, $is_mapped) {
    return watch_new_disk($scfg, $disk, $is_mapped) if is_new($disk);
    return if !$is_mapped && !is_cloud_init($disk->{volname});

    # A backup job only reads. It may run for hours after the disk's guest has stopped or migrated.
    return if $is_mapped && is_called_by(qr/\APVE::VZDump::/);
    return expect_rewrite(daemon($scfg), $disk->{volid}, volume_of($disk), $is_mapped);
}

# Return whether this process has created the disk, under a name that Proxmox gives to a copy.
sub is_new ($disk) {
    return $disk->{kind} =~ /\A(?:disk|state)-/ && ($creator_of{ $disk->{id} } // 0) == $$;
}

# After a live migration has copied a local disk, Proxmox deletes that without a call of the plugin.
# So only a flush by QEMU can tell that the copy has failed.
sub require_checked_copy ($disk) {
    return if !is_migrating($disk);
    my $drive = unsafe_source_of($disk) or return;
    my $what = "A live migration cannot copy a disk of guest $disk->{vmid} to this storage.";
    my $why = "its drive $drive has cache=unsafe, with which QEMU would not notice lost writes";
    my $next = "pvesm free $disk->{volid}  Then change that mode, or stop the guest to migrate it";
    return fail('USAGE', $what, $why, $next);
}

# Proxmox lets a guest resume while its hibernation's task still syncs the RAM. It could then not
# delete that RAM, and would load it again at the next start, although the disks have changed.
sub require_saved ($daemon, $disk) {
    return if $disk->{kind} !~ /\Astate-suspend-/;
    my $link = $daemon->link_path(volume_of($disk));
    return if !with_lock_of($link, sub { scalar targets_of_tasks($link) });
    my $why = "another task has it open, such as the guest's hibernation";
    my $next = 'wait for that task to end, and repeat this one';
    return fail('ATTACH_BUSY', "$disk->{volname} cannot be activated yet.", $why, $next);
}

sub watch_new_disk ($scfg, $disk, $is_mapped) {
    my $daemon = daemon($scfg);
    my $volume = volume_of($disk);
    watch_copy($daemon, $scfg, $disk, $volume) or return;
    if ($disk->{kind} =~ /\Astate-/) {

        # A snapshot's task must not end before it has resumed the guest. It then deactivates this.
        return if !is_hibernating($disk);

        # Otherwise the cleanup after QEMU's exit would fail, because this task has the device open.
        pin($daemon, $volume, $volume);
        watch_unflushed_disks($daemon, $disk);
    }

    # Until the configuration has the disk, a failed copy must reach Proxmox's own cleanup.
    check_at_end_of_block($disk->{volid}) if $is_mapped && disks_used_by($disk->{vmid}, $disk);
    return check_at_end_of($scfg, $disk->{volid});
}

# QEMU does not notice if such a disk loses writes, and the guest would resume without them.
sub watch_unflushed_disks ($daemon, $ram) {
    my @disks = grep { unsafe_writer_of($_) } disks_of_guest($daemon, $ram->{vmid}) or return;
    for my $disk (@disks) {
        my $volume = volume_of($disk);
        pin($daemon, $volume, $volume);
        watch_with_ram($ram->{volid}, $disk->{volid}, $daemon->device_path($volume));
    }

    # A new device may have taken the place of the guest's, and its sync would prove nothing.
    return require_not_lost($daemon, @disks);
}

# While this process runs, no other task's deactivation removes the device of VOL or VOL@SNAPSHOT.
sub pin ($daemon, $volume, $name) {
    my $link = $daemon->link_path($name);
    my $pin = sub {
        targets_of_tasks($link);    # removes the links of ended tasks
        replace_link(task_link($link), $daemon->device_path($name));
    };
    return with_lock_of($daemon->link_path($volume), $pin);
}

# A node that was away may still have the device of a deleted snapshot with this name.
sub attach_snapshot ($daemon, $name) {
    my $attach = sub { $daemon->replctl_on_host('attach', $name, '--no-partitions') };
    return if unless_code(['ATTACH_IMPOSSIBLE'], $attach);
    detach($daemon, $name);
    $attach->();
    return;
}

sub attach_disk ($daemon, $disk) {
    my @options = ('--keep-hold', acquire($daemon, $disk));
    $daemon->replctl_on_host('attach', volume_of($disk), '--no-partitions', @options);
    return;
}

# Make this node a holder of the disk. Return the further options that its device needs.
sub acquire ($daemon, $disk) {
    my $volume = volume_of($disk);
    my ($own, @others) = holds($daemon, $volume);

    # Without a hold, a device that is still here can only fail. It must not pass for a new one.
    if (!$own) {
        detach_if_unused($daemon, $volume) or refuse_unheld_device($disk);
        require_no_failed_device($daemon, $disk);
    }

    # Proxmox sets this variable on the target of a live migration, before it activates the disks.
    my $source = $ENV{PVE_MIGRATED_FROM};
    if ($source) {
        $source = checked($source, $NODE_NAME, 'node name');
        require_flushed($disk, $source);
        my @strangers = grep { $_->{node} ne $source } @others;
        my $why = "its guest migrates from $source";
        refuse_held($disk, $why, @strangers) if @strangers;
        require_no_failed_device_on($daemon, $disk, $source) if @others;
        my %request = (node => this_node(), beside => $source);
        my $join = sub { $daemon->post("volumes/$volume/acquire", %request) };
        if (unless_code(['NOT_ATTACHED'], $join)) {

            # This node may have read outdated holds, or the source may have got a new one since.
            require_no_failed_device_on($daemon, $disk, $source);
            return ('--beside', $source);
        }

        # No node holds a disk that this migration has created, to copy a local one into it.
        refuse_lost($disk, $source) if may_be_used_on($source, $disk);
        @others = ();
    }

    if (@others) {
        require_no_migration($daemon, $disk, @others) if $own && -e $daemon->device_path($volume);
        take_from($daemon, $disk, @others);

        # The device of a failed migration's target may have cached what the source then overwrote.
        detach_if_unused($daemon, $volume) if $own;
    }
    $daemon->post("volumes/$volume/acquire", node => this_node());
    return;
}

# The caller outwaits this. Either the device fails, or a daemon that is starting finds its hold.
sub refuse_unheld_device ($disk) {
    my $why = 'its device is open, but repld shows no hold of this node';
    my $next = "replctl status $disk->{name}";
    return fail('ATTACH_BUSY', "$disk->{volname} cannot be activated yet.", $why, $next);
}

# A running migration needs both holds, and nothing else may use the disk beside the other holder.
# The lock outlasts a failed one. A guest that runs has the device open, but so may another program.
sub require_no_migration ($daemon, $disk, @others) {
    return if !is_migrating($disk);

    # Before the detach, because the target's QEMU may be about to open the device.
    require_takeable($disk, @others);

    # Proxmox has checked that the guest which it starts does not run.
    my @users = users_of($disk);
    return if @users == 1 && is_called_by(qr/\APVE::QemuServer::vm_start_nolock\z/);
    return if detach_if_unused($daemon, volume_of($disk));
    my $what = "$disk->{volname} is also held by $others[0]{node}.";
    my $why = 'a guest that uses it is locked for a migration';
    my $next = 'wait for that migration to end, or if it has failed, run qm unlock for its guest';
    return fail('VOLUME_HELD', $what, $why, $next);
}

# The target would read old data, and the source's page cache would later overwrite newer writes.
sub require_flushed ($disk, $source) {
    my $drive = unsafe_writer_of($disk) or return;
    my $what = "The guest that uses $disk->{volname} cannot migrate while it runs.";
    my $why = "$drive has cache=unsafe, so its latest writes would stay behind on $source";
    my $next = 'stop the guest to migrate it, or change that mode, and stop and start it';
    return fail('USAGE', $what, $why, $next);
}

# A guest keeps its failed device. With a new hold on its node, it could migrate to a working one.
sub require_no_failed_device ($daemon, $disk) {

    # Amid its force-detach, a device exists even without a user. The caller outwaits that.
    my $code = -d $daemon->records_path(volume_of($disk)) ? 'ATTACH_BUSY' : 'DEVICE_IN_USE';
    my $failures = $daemon->post('failed-devices');

    # With release 0.5, a disk whose device has not failed can still be activated.
    return if !$failures->{open} && !$failures->{failed}{ volume_of($disk) };
    my $device = still_open($failures)->{ volume_of($disk) } or return;
    my $why = "this node has lost the disk, and its failed device $device is still open";
    my $next = 'stop the guest, or run pct unmount if you have mounted it, and start it again. '
        . "To see what has it open:  fuser -v $device";
    return fail($code, "$disk->{volname} cannot be activated.", $why, $next);
}

# An operator can give the source a new hold and a new device, but its guest keeps the failed one.
sub require_no_failed_device_on ($daemon, $disk, $source) {
    my $failures = $daemon->post('failed-devices', node => $source);

    # Release 0.5 only tells whether the latest device has failed. The guest runs, so it has that.
    if (!$failures->{open}) {
        return $failures->{failed}{ volume_of($disk) } ? refuse_lost($disk, $source) : ();
    }
    my $device = $failures->{open}{ volume_of($disk) } or return;
    my $what = "The guest that uses $disk->{volname} cannot migrate to this node.";
    my $why = "$source has lost the disk, and its failed device $device is still open";
    my $next = "on $source, stop the guest, and start it again. "
        . "To see what has it open:  fuser -v $device";
    return fail('HOLD_LOST', $what, $why, $next);
}

sub refuse_lost ($disk, $source) {
    my $what = "The guest that uses $disk->{volname} cannot migrate to this node.";
    my $why = "$source has lost the disk, which may lack writes that the guest has made";
    return fail('HOLD_LOST', $what, $why, "on $source, stop the guest, and start it again");
}

# Return this node's hold or undef, and then the holds of other nodes.
sub holds ($daemon, $volume) {
    my $read = sub { status_with_holds($daemon, $volume) };
    my $status = patiently($SETTLE_WAIT_S, ['WORKER_SILENT'], $read);
    my @all = grep { defined } $status->@{qw(holder second_holder)};
    my $own = first { $_->{node} eq this_node() } @all;
    return ($own, grep { $_->{node} ne this_node() } @all);
}

# Until a daemon that starts has opened its replica, the status looks as if no node had a hold.
sub status_with_holds ($daemon, $volume) {
    my $status = $daemon->get("volumes/$volume");
    my $state = $status->{worker_state} // '';
    my $is_opening = $state eq 'starting' || ($state eq 'running' && !$status->{problem});
    return $status if exists $status->{holder} || !$is_opening;
    my $what = "repld cannot tell yet which node holds $volume.";
    return fail('WORKER_SILENT', $what, 'it is opening its replica', "replctl status $volume");
}

# End the holds of other nodes, so that none of their writes lands any more. Die unless Proxmox's
# configuration allows that. Each release names its hold, and so ends no later one.
sub take_from ($daemon, $disk, @holds) {
    require_takeable($disk, @holds);
    my $volume = volume_of($disk);
    for my $hold (@holds) {
        warn "repl: taking $disk->{volname} from $hold->{node}, where no guest uses it\n";

        # The holder first writes its cache back. The daemon refuses only while that makes progress.
        my $release = sub { $daemon->post("volumes/$volume/release", $hold->%{qw(node number)}) };
        1 until unless_code(['HOLDER_SYNCING'], $release);
    }
    return;
}

sub require_takeable ($disk, @holds) {
    my $why = why_not_taken($disk, this_node(), map { $_->{node} } @holds) or return;
    return refuse_held($disk, $why, @holds);
}

sub refuse_held ($disk, $why, @holds) {
    my $nodes = join ' and ', map { $_->{node} } @holds;
    my $volume = $disk->{name};
    my $next =
          "stop what uses it on $nodes, and run there:  replctl detach $volume  Or if that node "
        . "is dead, run here:  replctl attach $volume --no-partitions --take-over --confirm "
        . "$volume && replctl detach $volume";
    return fail('VOLUME_HELD', "$disk->{volname} is held by $nodes.", $why, $next);
}

sub deactivate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    confirm_copy("$storeid:$volname");

    # A parallel clone may be about to open the device, which keeps no other node out.
    return 1 if is_base($volname);

    # The next start writes that image again, and another task may have removed its device.
    forget_copy("$storeid:$volname") if is_cloud_init($volname);

    # A container's restore has only unmounted the disk, which reports no error.
    my $error = !$snapname && sync_rewrite("$storeid:$volname");
    my $daemon = daemon($scfg);
    my $deactivate = sub {
        my $disk = disks_in($daemon->get('cluster/owned'), $storeid)->{$volname} or return;
        detach_unused_snapshots($daemon, volume_of($disk)) if !$snapname;
        my $step = sub { deactivate_unless_pinned($daemon, $disk, $snapname) };
        return with_lock_of($daemon->link_path(volume_of($disk)), $step);
    };
    patiently($SETTLE_WAIT_S, [@UNSETTLED, 'ATTACH_BUSY'], $deactivate);
    refuse_lost_rewrite("$storeid:$volname", $error) if $error;
    return 1;
}

# A container's stop and a clone deactivate its disks when the next task may have begun. The caller
# must have the lock of the volume's link.
sub deactivate_unless_pinned ($daemon, $disk, $snapname) {
    my $name = with_snapshot(volume_of($disk), $snapname);
    my $link = $daemon->link_path($name);
    unlink task_link($link);

    # A pin can outlast its mount by hours. A migration needs the hold, and keeps other tasks out.
    return if targets_of_tasks($link) && !is_migrating($disk);
    return detach($daemon, $name) if $snapname;

    # Proxmox never repeats this call, so the daemon completes what cannot finish now.
    return detach_disk($daemon, $name, '--deferred');
}

sub unmap_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    return $class->deactivate_volume($storeid, $scfg, $volname, $snapname);
}

# Remove this node's devices of the volume, and end its hold. Another node's hold stays.
sub leave ($daemon, $volume) {
    detach_unused_snapshots($daemon, $volume);
    return detach_disk($daemon, $volume);
}

sub detach_disk ($daemon, $volume, @options) {

    # This also ends the hold, but only warns if that fails.
    my $result = detach($daemon, $volume, @options);
    return report_pending($result) if @options && $result && $result->{pending};
    my ($own) = holds($daemon, $volume);
    $daemon->post("volumes/$volume/release", $own->%{qw(node number)}) if $own;
    return;
}

# A disk that is in use is still an error to Proxmox. A release that waits for the cluster is none.
sub report_pending ($result) {
    my $cause = $result->{pending};
    fail($cause->@{qw(code what why next)}) if $cause->{code} eq 'DEVICE_IN_USE';
    warn "repl: $_\n" for $result->{warnings}->@*;
    return;
}

# Leave the volume without any holder.
sub vacate ($daemon, $disk) {
    patiently($SETTLE_WAIT_S, ['ATTACH_BUSY'], sub { leave($daemon, volume_of($disk)) });
    my (undef, @others) = holds($daemon, volume_of($disk));
    take_from($daemon, $disk, @others) if @others;
    return;
}

# After a clone, Proxmox leaves a snapshot active.
sub detach_unused_snapshots ($daemon, $volume) {
    for my $snapshot (attached_snapshots($daemon, $volume)) {
        my $name = with_snapshot($volume, $snapshot);
        my $detach = sub {
            return if targets_of_tasks($daemon->link_path($name));
            return unless_code(['DEVICE_IN_USE'], sub { detach($daemon, $name) });
        };
        with_lock_of($daemon->link_path($volume), $detach);
    }
    return;
}

sub attached_snapshots ($daemon, $volume) {
    opendir(my $records, $daemon->records_path('')) or return;
    my @names = map { /\A\Q$volume\E\@($SNAPSHOT_NAME)\z/ } readdir $records;
    return grep { $daemon->is_attached(with_snapshot($volume, $_)) } @names;
}

# Have each node remove its unused devices of this snapshot, or of any. Proxmox leaves them behind
# after a clone. If a node is down, or too old for the request, the caller's next step tells.
sub detach_snapshots ($daemon, $volume, $name = '') {
    my @nodes = grep { $_->{up} } $daemon->get('cluster')->{nodes}->@*;
    for my $node (map { $_->{name} } @nodes) {
        my %request = (node => $node, volume => $volume, name => $name);
        my $request = sub { $daemon->post('detach-snapshots', %request) };
        unless_code([@UNSETTLED, 'PEER_TOO_OLD'], $request);
    }
    return;
}

sub detach ($daemon, $name, @options) {
    return unless_code(['NOT_ATTACHED'], sub { $daemon->replctl('detach', $name, @options) });
}

# The unflushed writes of such a device were lost with its hold.
sub detach_leftover ($daemon, $volume) {
    return if !$daemon->is_attached($volume);
    return unless_code(['WRITES_LOST'], sub { detach($daemon, $volume) });
}

# Return whether this node is now without a device of the volume.
sub detach_if_unused ($daemon, $volume) {
    return unless_code(['DEVICE_IN_USE'], sub { detach_leftover($daemon, $volume); 1 });
}

# Growth.

sub volume_resize ($class, $scfg, $storeid, $volname, $size, $running = 0, $snapname = undef, @) {
    fail('USAGE', 'A snapshot cannot be resized.') if $snapname;
    refuse_base($volname, 'resized');
    my $size_bytes = volume_bytes(number($size));
    my $daemon = daemon($scfg);
    my $volume = volume_of(current_disk($daemon, $storeid, $volname));

    # The daemon reports a filesystem that has not followed as an error, but Proxmox grows that.
    my $grow = sub {
        1 until $daemon->post("volumes/$volume/grow", size_bytes => $size_bytes + 0)->{done};
    };
    if (!eval { $grow->(); 1 }) {
        my $error = $@;
        die $error if !has_code($error, ['GROW_INCOMPLETE']);
        die $error if $daemon->get("volumes/$volume")->{size_bytes} < $size_bytes;
    }

    # Proxmox next tells QEMU the new size, and reads it back from the listing.
    my $device = $daemon->device_path($volume);
    my $require_grown = sub {
        my $listed = $class->volume_size_info($scfg, $storeid, $volname);
        return if $listed >= $size_bytes && (!-e $device || device_bytes($device) >= $size_bytes);
        my $what = "$volname has grown, but this node does not see its new size yet.";
        fail('GROW_INCOMPLETE', $what, '', "replctl status $volume");
    };
    patiently($GROW_WAIT_S, ['GROW_INCOMPLETE'], $require_grown);
    return $size_bytes;
}

# Snapshots.

# The daemon may not see a filesystem that is mounted only inside a container.
sub volume_snapshot_needs_fsfreeze (@) {
    return 1;
}

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $daemon = daemon($scfg);
    my $disk = current_or_open_disk($daemon, $storeid, $volname);
    my $volume = volume_of($disk);
    my $name = snapshot_name($snapname);

    # Another guest can begin a section with this name at any time, and give it up again.
    my @begun = guests_snapshots($disk, $name);
    refuse_shared_name($disk, $name) if are_shared(@begun);
    my $time_s = max(0, times_of(@begun));
    my @earlier_ids = ids_named($daemon, $volume, $name);
    my $left_id = left_by_backup($disk, $name, @earlier_ids);
    remove_snapshot($daemon, $volume, $name, $left_id) if $left_id;
    my $has_device = $daemon->has_device($volume);
    my $taken = $daemon->post("volumes/$volume/snapshot-create", name => $name);
    my $id = $taken->{id} // '';

    # The RAM may be on any storage, and the disk may have been lost at any time until now.
    my $check = sub {
        require_not_lost($daemon, $disk) if is_snapshot_with_ram($disk, $snapname);
        require_synced($daemon, $disk, $has_device && $taken->{doubt});
    };
    my $undo = sub { delete_snapshot($daemon, $volume, $name, $id) };
    eval { $check->(); 1 } or undo_and_die($@, $undo);

    # The snapshot is complete, so a missing record is no error.
    my $new_id = await_new_snapshot($daemon, $volume, $name, $id, @earlier_ids);
    record_snapshot($disk->{volid}, $name, $new_id ? ($new_id, $time_s) : ());
    return;
}

# If the other guest's snapshot has been lost, the new one would pass for it.
sub refuse_shared_name ($disk, $name) {
    my $what = "Another guest has a snapshot $name of $disk->{volname}.";
    return fail('SNAPSHOT_EXISTS', $what, '', 'choose another name');
}

# Return the ids that this node lists under the name. Its replica may not know of a deletion yet.
sub ids_named ($daemon, $volume, $name) {
    my $listed = patiently($SETTLE_WAIT_S, \@UNSETTLED, sub { [snapshots($daemon, $volume)] });
    return map { $_->{id} } grep { $_->{name} eq $name } $listed->@*;
}

# If a container's backup cannot delete its snapshot, the next one tries once more, and then forgets
# it. All later ones would fail for its name. Another container that shares the disk may need it.
# Return the one of these ids that a backup may delete, or ''.
sub left_by_backup ($disk, $name, @ids) {
    return '' if $name ne 'vzdump' || !is_called_by(qr/\APVE::VZDump::LXC::/);
    my ($recorded_id) = recorded_snapshot($disk->{volid}, $name) or return '';
    my @sections = snapshot_sections($disk, $name);
    return @sections <= 1 && (any { $_ eq $recorded_id } @ids) ? $recorded_id : '';
}

# Return the snapshot's id, or ''. Release 0.5 tells none, so then it is the one that this node has
# not listed before.
sub await_new_snapshot ($daemon, $volume, $name, $id, @earlier_ids) {
    my %is_earlier = map { $_ => 1 } @earlier_ids;
    my $find = sub {
        my @listed = snapshots($daemon, $volume);
        my @new = grep { $id ? $_->{id} eq $id : !$is_earlier{ $_->{id} } } @listed;
        return newest_named($volume, $name, @new)->{id};
    };

    # A replica that is catching up hears of it a moment later, and a backup reads it at once.
    my $await = sub { patiently($NEW_SNAPSHOT_WAIT_S, ['NO_SUCH_SNAPSHOT'], $find) };
    return unless_code([@UNSETTLED, 'NO_SUCH_SNAPSHOT'], $await) // $id;
}

# With cache=unsafe, only the daemon's sync brings the guest's flushed writes into the snapshot.
sub require_synced ($daemon, $disk, $doubt) {
    my $unsafe_drive = unsafe_writer_of($disk) or return;
    my $what = "The snapshot of $disk->{volname} would lack writes that the guest has flushed.";

    # The daemon finds nothing to sync then, but the guest goes on writing into the page cache.
    if (first_lost($daemon, $disk)) {
        my $why = "$unsafe_drive has cache=unsafe, and its device has failed";
        fail('SNAPSHOT_FAILED', $what, $why, 'stop the guest, and repeat the task');
    }
    return if !$doubt;
    my $why = "$unsafe_drive has cache=unsafe, and $doubt";
    return fail('SNAPSHOT_FAILED', $what, $why, 'repeat the task, or stop the guest first');
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $daemon = daemon($scfg);
    my $disk = current_or_open_disk($daemon, $storeid, $volname);
    my $name = snapshot_name($snapname);
    my $volume = volume_of($disk);
    await_primary($daemon, $disk);
    my $id = meant_id($disk, $name);
    my @ids = ids_named($daemon, $volume, $name);

    # Proxmox has marked or removed the section of the guest for which it asks.
    my (undef, $recorded_s) = recorded_snapshot($disk->{volid}, $name);
    if (is_kept_snapshot($disk, $name, $recorded_s // 0)) {
        warn "repl: $volume\@$name stays, because another guest has a snapshot with that name.\n";
        return;
    }

    # Proxmox also asks this for a disk that a killed task has not reached, and at a restore over a
    # guest, for those that a snapshot does not have.
    my $is_unknown = !$id && !is_parent_snapshot($disk, $name);
    my $is_replaced = $id && @ids && !any { $_ eq $id } @ids;

    # An error would leave the guest locked. The record stays, in case this listing lags.
    if ($is_unknown || $is_replaced) {
        return if !@ids;
        warn "repl: $volume\@$name stays, because it is not recorded as Proxmox's snapshot. "
            . "To delete it:  replctl snapshot delete $volume $name\n";
        return;
    }
    remove_snapshot($daemon, $volume, $name, $id);
    record_snapshot($disk->{volid}, $name);
    return;
}

# Delete a snapshot, if it exists, and the devices that Proxmox has left of it on any node.
sub remove_snapshot ($daemon, $volume, $name, $id) {

    # A container's backup deletes its snapshot without deactivating it.
    detach($daemon, with_snapshot($volume, $name));
    my $delete = sub { delete_snapshot($daemon, $volume, $name, $id); 1 };
    return if unless_code(['SNAPSHOT_IN_USE'], $delete);
    await_copies($daemon, $volume);
    detach_snapshots($daemon, $volume, $name);
    $delete->();
    return;
}

# With an id, the daemon refuses to delete another snapshot that has the name.
sub delete_snapshot ($daemon, $volume, $name, $id = '') {
    $daemon->note_snapshot_id($id);
    my $delete = sub { $daemon->post("volumes/$volume/snapshot-delete", name => $name) };
    return unless_code(['NO_SUCH_SNAPSHOT'], $delete);
}

# Proxmox asks for every disk before it stops the guest, and before it changes any of them.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $daemon = daemon($scfg);
    my $disk = current_disk($daemon, $storeid, $volname);
    my $volume = volume_of($disk);
    my $name = snapshot_name($snapname);
    require_snapshot($daemon, $disk, $name);
    my (undef, @others) = holds($daemon, $volume);
    require_takeable($disk, @others) if @others;

    # Proxmox stops the guest next. The daemon names its clients only if nothing else is in the way.
    my $rehearse = sub {
        $daemon->post("volumes/$volume/snapshot-rollback", name => $name, dry_run => JSON::true);
    };
    unless_code(['ROLLBACK_CLIENTS'], $rehearse);
    return 1;
}

# Return the snapshot's entry. A replica that returns can bring back an earlier one with its name.
# A clock may have been wrong, so only the id tells the two apart.
sub require_snapshot ($daemon, $disk, $name) {
    my $volume = volume_of($disk);
    my @listed = snapshots($daemon, $volume);
    my $id = meant_id($disk, $name);
    my $next = "replctl snapshot list $volume";
    my $is_shared = are_shared(guests_snapshots($disk, $name));
    if ((!$id || $is_shared) && is_unfinished_snapshot($disk, $name)) {
        my $what = "Proxmox has an unfinished snapshot $name of $disk->{volname}.";
        my $why = 'its task may not have reached this disk';
        my $advice = 'delete it in Proxmox, from the guest whose configuration has `snapstate`';
        fail('NO_SUCH_SNAPSHOT', $what, $why, $advice);
    }
    if (my $renamed = first { $_->{id} eq $id && $_->{name} ne $name } @listed) {
        my $what = "Proxmox's snapshot $name is called $volume\@$renamed->{name} now.";
        fail('NO_SUCH_SNAPSHOT', $what, 'a replica had another one with its name', $next);
    }
    if ($id && any { $_->{name} eq $name && $_->{id} ne $id } @listed) {
        my $what = "$volume\@$name is not the snapshot that Proxmox has taken.";
        fail('NO_SUCH_SNAPSHOT', $what, 'that name was used twice', $next);
    }
    return newest_named($volume, $name, @listed);
}

# Return the id of Proxmox's snapshot, or '' if it is unknown. The plugin of release 0.5 keeps no
# records. If that has reused the name, no guest has the recorded time for it.
sub meant_id ($disk, $name) {
    my ($id, $recorded_s) = recorded_snapshot($disk->{volid}, $name) or return '';
    my @times_s = times_of(guests_snapshots($disk, $name)) or return $id;
    return (any { $_ == $recorded_s } @times_s) ? $id : '';
}

sub newest_named ($volume, $name, @listed) {
    my $found = first { $_->{name} eq $name } reverse @listed;
    return $found if $found;
    my $next = "replctl snapshot list $volume";
    my $why = 'a node deletes its oldest snapshots when it runs out of space for them';
    return fail('NO_SUCH_SNAPSHOT', "$volume has no snapshot $name.", $why, $next);
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $daemon = daemon($scfg);
    my $disk = current_disk($daemon, $storeid, $volname);
    my $volume = volume_of($disk);
    my $name = snapshot_name($snapname);
    vacate($daemon, $disk);
    $daemon->note_snapshot_id(require_snapshot($daemon, $disk, $name)->{id});

    # Unlike the name, the ticket cannot begin a second rollback. Release 0.5 gives none.
    my $result = {};
    while (!$result->{done}) {
        my $name_or_ticket = $result->{ticket} || $name;
        $result = $daemon->post("volumes/$volume/snapshot-rollback", name => $name_or_ticket);
    }

    # After an error, Proxmox would leave the guest locked, and its other disks as they are.
    unless_code(\@UNSETTLED, sub { delete_older_undos($daemon, $volume, $result->{undo}) });
    return;
}

# Each rollback keeps the former data as a snapshot. Proxmox shows none, so they would pile up.
# The snapshots of an operator's rollbacks look the same, so the plugin records the ids of its own.
sub delete_older_undos ($daemon, $volume, $newest_name) {
    my @snapshots = snapshots($daemon, $volume);
    my $newest = first { $_->{name} eq $newest_name } @snapshots or return;
    my %is_own = map { $_ => 1 } recorded_undos($volume);
    my @older = grep { $is_own{ $_->{id} } && $_->{id} ne $newest->{id} } @snapshots;
    record_undos($volume, map { $_->{id} } @older, $newest);
    for my $undo (@older) {
        unless_code(['SNAPSHOT_IN_USE'], sub { delete_snapshot($daemon, $volume, $undo->{name}) });
    }
    return;
}

# Return the volume's snapshots, the oldest first.
sub snapshots ($daemon, $volume) {
    return snapshot_listing($daemon, $volume)->{snapshots}->@*;
}

sub snapshot_listing ($daemon, $volume) {
    return $daemon->get("volumes/$volume/snapshots", $SNAPSHOT_LIST_TIMEOUT_S);
}

# Export and import.

sub volume_export_formats ($class, $scfg, $storeid, $volname, $snapshot, @options) {
    my ($base, $with_snapshots) = @options;
    return defined $base || $with_snapshots ? () : ($STREAM_FORMAT);
}

sub volume_import_formats ($class, @arguments) {
    return $class->volume_export_formats(@arguments);
}

sub volume_export ($class, $scfg, $storeid, $stream, $volname, $format, $snapshot, @options) {
    require_plain_stream($format, @options);
    my $was_active = -e $class->path($scfg, $volname, $storeid, $snapshot);
    my $path = $class->map_volume($storeid, $scfg, $volname, $snapshot);
    my $is_sent = eval { send_device($path, $stream); 1 };
    my $error = $@;
    forget_copy("$storeid:$volname");
    $class->deactivate_volume($storeid, $scfg, $volname, $snapshot) if !$was_active;
    die $error if !$is_sent;
    return;
}

sub volume_import ($class, $scfg, $storeid, $stream, $volname, $format, $snapshot, @options) {
    my ($base, $with_snapshots, $may_rename) = @options;
    require_plain_stream($format, $base, $with_snapshots);
    my (undef, $name, $vmid) = $class->parse_volname($volname);
    my $size_bytes = number(read_size($stream));

    # A template's disk is filled as an ordinary one, and then converted.
    my $writable = $name =~ s/\Abase-/vm-/r;

    # Proxmox takes the storage's lock for its own allocations, but not for an import.
    my $allocate = sub {
        my $listing = current(daemon($scfg), 'cluster/owned');
        refuse_taken($listing, $storeid, $name) if !$may_rename;
        my $disks = disks_in($listing, $storeid);
        my $wanted = $may_rename && ($disks->{$name} || $disks->{$writable}) ? undef : $writable;
        my $size_kib = volume_bytes($size_bytes) / 1024;
        return $class->alloc_image($storeid, $scfg, $vmid, 'raw', $wanted, $size_kib);
    };
    my $made = $class->cluster_lock_storage($storeid, $scfg->{shared}, undef, $allocate);

    my $fill = sub {
        receive_device($stream, $class->map_volume($storeid, $scfg, $made), $size_bytes);
        forget_copy("$storeid:$made");

        # Only a detach that has finished has flushed the data.
        my $daemon = daemon($scfg);
        leave($daemon, volume_of(disk_in($daemon->get('cluster/owned'), $storeid, $made)));
        return is_base($name) ? $class->create_base($storeid, $scfg, $made) : $made;
    };
    my $filled = eval { $fill->() };
    undo_and_die($@, sub { $class->free_image($storeid, $scfg, $made) }) if !$filled;
    return "$storeid:$filled";
}

sub require_plain_stream ($format, $base, $with_snapshots, @) {
    return if $format eq $STREAM_FORMAT && !defined $base && !$with_snapshots;
    return fail('USAGE', "A disk is sent only as $STREAM_FORMAT, whole and without snapshots.");
}

# From Proxmox's disks to the cluster's volumes.

sub daemon ($scfg) {
    my $path = checked($scfg->{'repl-socket'} // $DEFAULT_SOCKET, $SOCKET_PATH, 'repl-socket');
    return PVE::Storage::Custom::Repl::Daemon->new($path);
}

sub this_node () {
    return PVE::INotify::nodename();
}

sub label ($storeid, $volname) {
    return "proxmox/$storeid/$volname";
}

# Return the storage's volumes in a listing, by disk name. Each gains its `volname` and `volid`, the
# `vmid` and the `kind` in that name, and `has_own_name` if Proxmox itself gives such names.
sub disks_in ($listing, $storeid) {
    my $prefix = label($storeid, '');
    my $pattern = qr/\A\Q$prefix\E($DISK_NAME)\z/;
    my %disks;
    for my $volume ($listing->{volumes}->@*) {
        my ($volname, undef, $vmid, $kind) = ($volume->{owner} // '') =~ $pattern or next;
        $volume->{volname} = $volname;
        $volume->{volid} = "$storeid:$volname";
        $volume->{vmid} = $vmid;
        $volume->{kind} = $kind;
        $volume->{has_own_name} = $kind =~ /\A(?:$OWN_KIND)\z/;
        ($volume->{size_bytes}) = $volume->{size_bytes} =~ /\A([0-9]+)\z/;
        $volume->{size_bytes} += 0;
        $volume->{twin} = $disks{$volname}{name} if $disks{$volname};
        $disks{$volname} = $volume;
    }
    return \%disks;
}

sub disk_in ($listing, $storeid, $volname) {
    my $next = "pvesm list $storeid";
    my $disk = disks_in($listing, $storeid)->{$volname}
        // fail('NO_SUCH_VOLUME', "$storeid has no disk $volname.", '', $next);
    my $meant_id = $labelled_volume{$$}{ $disk->{owner} };
    return $disk if !$meant_id || $meant_id eq $disk->{id};
    my $what = "The disk $volname that this task has made is gone.";
    return fail('NO_SUCH_VOLUME', $what, 'another disk has that name now', $next);
}

# Return a disk for a request that changes something. An outdated label may be another guest's now.
sub current_disk ($daemon, $storeid, $volname) {
    return disk_in(current($daemon, 'cluster/owned'), $storeid, $volname);
}

# Like `current_disk`, but without etcd also return a disk that a guest on this node has open. This
# node had current labels when it activated that disk, and Proxmox relabels no disk that is in use.
sub current_or_open_disk ($daemon, $storeid, $volname) {
    my $listing = patiently($LISTING_WAIT_S, \@UNSETTLED, sub { $daemon->get('cluster/owned') });
    return disk_in($listing, $storeid, $volname) if !$listing->{stale};
    my $disk = disks_in($listing, $storeid)->{$volname};
    my $is_open = $disk && !detach_if_unused($daemon, volume_of($disk));
    return current_disk($daemon, $storeid, $volname) if !$is_open;
    $daemon->note_ids($disk);
    return disk_in($listing, $storeid, $volname);
}

# Return a listing that the daemon has just read from etcd. Outwait a slow etcd or a restart.
sub current ($daemon, $route) {
    my $read = sub {
        my $listing = $daemon->get($route);
        return $listing if !$listing->{stale};
        my $what = "The cluster's catalogue cannot be read.";
        return fail('CATALOGUE_UNAVAILABLE', $what, $listing->{stale}, 'replctl failover status');
    };
    return patiently($LISTING_WAIT_S, \@UNSETTLED, $read);
}

# Return the name of a disk's volume. Only an old copy of the catalogue can bring a second one.
sub volume_of ($disk) {
    if ($disk->{twin}) {
        my $what = "Both $disk->{name} and $disk->{twin} have the label $disk->{owner}.";
        fail('VOLUME_EXISTS', $what, '', "for the wrong one, run:  replctl set VOL --owner ''");
    }
    return checked($disk->{name}, $VOLUME_NAME, 'volume name');
}

# Return the arguments with which a request can only reach this very volume.
sub identity ($disk) {
    return (name => volume_of($disk), id => $disk->{id});
}

# A volume keeps its name when its disk is renamed, so the name of a new disk may be taken.
# A task may also still have the path of a deleted disk, which must not lead to another guest's.
sub free_volume_name ($cluster, $storeid, $volname) {
    my %is_own = map { label($storeid, $_) => 1 } $volname, $volname =~ s/\Avm-/base-/r;
    my @deleted = grep { $_->{owner} && !$is_own{ $_->{owner} } } ($cluster->{deleted} // [])->@*;
    my %is_taken = map { $_->{name} => 1 } $cluster->{volumes}->@*, @deleted;
    my $stem = substr $volname, 0, $VOLUME_STEM_MAX;
    my $name = $stem;
    my $suffix = 0;
    $name = "$stem." . ++$suffix while $is_taken{$name};
    return $name;
}

sub snapshot_name ($snapname) {
    return checked($snapname, $SNAPSHOT_NAME, 'snapshot name');
}

sub with_snapshot ($volume, $snapname) {
    return $volume if !$snapname;
    my $name = snapshot_name($snapname);
    return "$volume\@$name";
}

# Round up no further than a volume needs, because a live move of a disk requires equal sizes.
sub volume_bytes ($size_bytes) {
    my $blocks = int($size_bytes / $BLOCK_BYTES);
    $blocks++ if $blocks * $BLOCK_BYTES < $size_bytes;
    return max($blocks * $BLOCK_BYTES, $VOLUME_BYTES_MIN);
}

1;
