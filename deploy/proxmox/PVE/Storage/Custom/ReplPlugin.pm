# The storage type `repl` for Proxmox VE 8 and 9. docs/operations/proxmox.md is its manual.
#
# Each disk is a volume whose owner's label is proxmox/STORAGE/DISK. The plugin finds a volume only
# by that label, so it never touches another. The daemon keeps the rules that guard data. The plugin
# adds the one fact that the daemon lacks: which node Proxmox counts as a guest's owner.
#
# Later versions of Proxmox append arguments to methods, so each signature ends with `@`.
package PVE::Storage::Custom::ReplPlugin;

use 5.036;

use parent qw(PVE::Storage::Plugin);

use JSON ();
use List::Util qw(any first max min sum0);

use PVE::Cluster;
use PVE::INotify;
use PVE::Storage::Custom::Repl::Daemon qw(checked fail has_code patiently unless_code);
use PVE::Storage::Custom::Repl::Stream qw(device_bytes read_size receive_device send_device);

# The versions of Proxmox's storage API with which the plugin has run.
my $API_MIN = 11;
my $API_MAX = 15;

my $DEFAULT_SOCKET = '/run/repl/repld.sock';
my $STREAM_FORMAT = 'raw+size';

my $VMID = qr/[1-9][0-9]{0,8}/;
my $RAM_STATE = qr/state-[A-Za-z0-9_-]{1,40}/;
my $DISK_KIND = qr/(?:disk|fleece)-[0-9]{1,9}|cloudinit|$RAM_STATE/;
my $DISK_NAME = qr/\Avm-($VMID)-($DISK_KIND)\z/;
my $VOLUME_NAME = qr/[A-Za-z0-9][A-Za-z0-9._-]{0,62}/;
my $NODE_NAME = $VOLUME_NAME;
my $SNAPSHOT_NAME = qr/[A-Za-z0-9][A-Za-z0-9._-]{0,63}/;
my $SOCKET_PATH = qr{/[A-Za-z0-9._/-]+};
my $NUMBER = qr/[0-9]{1,18}/;

my $BLOCK_BYTES = 4096;
my $VOLUME_BYTES_MIN = 1 << 20;

# Proxmox aborts a creation or a deletion after 60 s. These leave time to remove a failed creation.
my $LISTING_WAIT_S = 8;
my $CREATE_WAIT_S = 35;
my $DELETE_WAIT_S = 5;
# How long a guest's start waits for a primary, as after a boot of the whole cluster.
my $ACTIVATE_WAIT_S = 90;
# How long a deactivation waits for a daemon that restarts, or for another command.
my $DEACTIVATE_WAIT_S = 30;
my $GROW_WAIT_S = 60;
my $SNAPSHOT_LIST_TIMEOUT_S = 40;

# The errors of a cluster that is starting or failing over.
my @UNSETTLED = qw(
    CATALOGUE_UNAVAILABLE DAEMON_UNREACHABLE NODE_SILENT NODE_UNREACHABLE NOT_PRIMARY VOLUME_BUSY
    WORKER_SILENT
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

# Return the total, the free and the used bytes, as sizes of disks and not of their replicas.
sub status ($class, $storeid, $scfg, @) {
    my $cluster = daemon($scfg)->get('cluster');
    my $used = sum0 map { $_->{size_bytes} } values disks_in($cluster, $storeid)->%*;
    my @usable = grep { $_->{state} eq 'active' || $_->{state} eq 'drained' } $cluster->{nodes}->@*;
    my @free = sort { $b <=> $a } map { number($_->{room_bytes}) } @usable;
    my $replicas = number($scfg->{'repl-replicas'} // $cluster->{default_replicas});

    # However much space the largest nodes have, the others must hold the remaining replicas.
    my $free = min map { int(sum0(@free[$_ .. $#free]) / ($replicas - $_)) } 0 .. $replicas - 1;
    return ($used + $free, $free, $used, 1);
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snapname = undef, @) {
    my @features = $snapname ? qw(snapshot copy) : qw(snapshot copy sparseinit rename);
    return (any { $_ eq $feature } @features) ? 1 : 0;
}

# Names.

sub parse_volname ($class, $volname, @) {
    my ($vmid, $kind) = $volname =~ $DISK_NAME;
    if (!$vmid) {
        my $why = 'a name is vm-ID- and then disk-N, cloudinit, state-NAME or fleece-N';
        fail('USAGE', "'$volname' is not the name of a disk.", $why);
    }
    return ('images', "vm-$vmid-$kind", $vmid, undef, undef, undef, 'raw');
}

# Proxmox also asks for the path of a cloud-init disk that it is about to create.
sub path ($class, $scfg, $volname, $storeid, $snapname = undef, @) {
    my ($vtype, $name, $vmid) = $class->parse_volname($volname);
    my $daemon = daemon($scfg);
    my $disk = disks_in($daemon->get('cluster/owned'), $storeid)->{$name};
    my $volume = $disk ? volume_of($disk) : free_volume_name($daemon->get('cluster'), $name);
    my $path = $daemon->device_path(with_snapshot($volume, $snapname));
    return wantarray ? ($path, $vmid, $vtype) : $path;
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
    my $listing = daemon($scfg)->get('cluster/owned', $timeout);
    my $size = disk_in($listing, $storeid, $volname)->{size_bytes};
    return wantarray ? ($size, 'raw', $size, undef) : $size;
}

sub find_free_diskname ($class, $storeid, $scfg, $vmid, @) {
    my $disks = disks_in(current(daemon($scfg), 'cluster/owned'), $storeid);
    my $index = 0;
    $index++ while $disks->{"vm-$vmid-disk-$index"};
    return "vm-$vmid-disk-$index";
}

sub rename_volume ($class, $scfg, $storeid, $volname, $new_vmid, $new_volname = undef, @) {
    my $daemon = daemon($scfg);
    my $disk = current_disk($daemon, $storeid, $volname);
    $new_volname ||= $class->find_free_diskname($storeid, $scfg, $new_vmid);
    my $name = $class->name_for_guest($new_volname, $new_vmid);
    $daemon->post('cluster/set', identity($disk), owner => label($storeid, $name));
    return "$storeid:$name";
}

# Return a disk's name without its taint. Die unless it belongs to the guest, if one is given.
sub name_for_guest ($class, $volname, $vmid) {
    my (undef, $name, $owner) = $class->parse_volname($volname);
    fail('USAGE', "$name cannot be a disk of guest $vmid.") if $vmid && $owner ne $vmid;
    return $name;
}

# Creation and deletion.

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $volname, $size_kib, @) {
    fail('USAGE', "A disk has the format raw, not $format.") if ($format // 'raw') ne 'raw';
    my $size_bytes = volume_bytes(1024 * checked($size_kib, qr/[0-9]{1,15}(?:\.[0-9]+)?/, 'size'));
    $volname ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    my $name = $class->name_for_guest($volname, $vmid);

    my $daemon = daemon($scfg);
    my $cluster = current($daemon, 'cluster');
    if (disks_in($cluster, $storeid)->{$name}) {
        fail('VOLUME_EXISTS', "$storeid:$name exists already.", '', "pvesm list $storeid");
    }
    my %request = (
        name => free_volume_name($cluster, $name),
        owner => label($storeid, $name),
        size_bytes => $size_bytes,
        settings => $scfg->{'repl-replicas'} ? 'replicas=' . number($scfg->{'repl-replicas'}) : '',
        allow_degraded => JSON::true,
        wait_s => 0,
    );
    return $name if eval { create_volume($daemon, %request); 1 };

    # Proxmox takes a failure to mean that there is no disk.
    my $error = $@;
    die $error if has_code($error, ['VOLUME_EXISTS']);
    eval { $class->free_image($storeid, $scfg, $name); 1 } or warn $@;
    die $error;
}

# Create a volume, with a replica on this node if that has enough free space.
sub create_volume ($daemon, %request) {
    my $create_here = sub { $daemon->post('cluster/create', %request, nodes => this_node()) };
    my $begun = unless_code(['NO_PLACE'], $create_here);
    $begun //= $daemon->post('cluster/create', %request);
    my $result = $daemon->post(
        'cluster/create',
        identity($begun->{entry}),
        allow_degraded => JSON::true,
        only_wait => JSON::true,
        wait_s => $CREATE_WAIT_S,
    );
    if ($result->{entry}{is_creating}) {
        my $why = join '; ', map { "$_->{node}: $_->{why}" } $result->{waiting}->@*;
        fail('TIMED_OUT', "$request{name} was not created in time.", $why, 'replctl list');
    }
    warn "repl: $_\n" for $result->{notes}->@*;
    return;
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    my $daemon = daemon($scfg);
    my $disk = unless_code(['NO_SUCH_VOLUME'], sub { current_disk($daemon, $storeid, $volname) });
    return if !$disk;

    # A volume that no node serves can still be deleted. The daemon refuses one that is in use.
    unless_code(\@UNSETTLED, sub { vacate($daemon, $disk) });

    # These are large and of no use afterwards, so they skip the wastebasket.
    my $is_scratch = $disk->{volname} =~ /\Avm-[0-9]+-(?:state|fleece)-/;
    my %purge = $is_scratch ? (purge => JSON::true, is_live => JSON::true) : ();

    # A node that is down deletes its replica when it returns.
    $daemon->post('cluster/delete', identity($disk), %purge, wait_s => $DELETE_WAIT_S);
    return;
}

sub create_base (@) {
    return fail('USAGE', 'A disk cannot become a base image.', 'repl has no linked clones');
}

sub clone_image (@) {
    return fail('USAGE', 'repl has no linked clones.', '', 'make a full clone, with --full');
}

# Activation, which decides who may write.

sub activate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    $class->map_volume($storeid, $scfg, $volname, $snapname);
    return 1;
}

sub map_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    my $daemon = daemon($scfg);
    my $attach = sub {
        my $disk = current_disk($daemon, $storeid, $volname);
        my $name = with_snapshot(volume_of($disk), $snapname);
        my @options = $snapname ? () : ('--keep-hold', acquire($daemon, $disk));
        $daemon->replctl('attach', $name, '--no-partitions', @options);
        return $daemon->device_path($name);
    };

    # The daemon may complete a pending release after `acquire` has found that hold.
    return patiently($ACTIVATE_WAIT_S, [@UNSETTLED, 'NOT_ATTACHED'], $attach);
}

# Make this node a holder of the disk. Return the further options that its device needs.
sub acquire ($daemon, $disk) {
    my $volume = volume_of($disk);
    my ($own, @others) = holds($daemon, $volume);

    # Without a hold, a device that is still here can only fail. It must not pass for a new one.
    if (!$own) {
        detach_leftover($daemon, $volume);
        require_no_failed_device($daemon, $disk);
    }

    # Proxmox sets this variable on the target of a live migration, before it activates the disks.
    my $source = $ENV{PVE_MIGRATED_FROM};
    if ($source) {
        $source = checked($source, $NODE_NAME, 'node name');
        my @strangers = grep { $_->{node} ne $source } @others;
        refuse_held($disk, @strangers) if @strangers;
        my %request = (node => this_node(), beside => $source);
        my $join = sub { $daemon->post("volumes/$volume/acquire", %request) };
        return ('--beside', $source) if unless_code(['NOT_ATTACHED'], $join);

        # No node holds a disk that this migration has created, to copy a local one into it.
        refuse_lost($disk, $source) if may_be_used_on($source, $disk);
        @others = ();
    }

    # A running migration needs both holds, whatever else activates the disk meanwhile.
    my $may_be_migrating =
        $own && @others && -e $daemon->device_path($volume) && is_migrating($disk);
    return if $may_be_migrating && !has_guest($disk);

    if (@others) {

        # The lock outlasts a failed migration, and a start can skip it. Only a guest that runs
        # has the device open.
        return if $may_be_migrating && !detach_if_unused($daemon, $volume);
        take_from($daemon, $disk, @others);

        # The device of a failed migration's target may have cached what the source then overwrote.
        detach_if_unused($daemon, $volume) if $own;
    }
    $daemon->post("volumes/$volume/acquire", node => this_node());
    return;
}

# A guest keeps its failed device. With a new hold on its node, it could migrate to a working one.
sub require_no_failed_device ($daemon, $disk) {
    my $device = $daemon->post('failed-devices')->{open}{ volume_of($disk) } or return;
    my $why = "this node has lost the disk, and its failed device $device is still open";
    my $next = "stop the guest, and start it again. To see what has it open:  fuser -v $device";
    return fail('DEVICE_IN_USE', "$disk->{volname} cannot be activated.", $why, $next);
}

# Return false only if no virtual machine on that node has the disk as one of its present drives.
sub may_be_used_on ($node, $disk) {
    PVE::Cluster::cfs_update(1);
    my $guests = PVE::Cluster::get_vmlist()->{ids};
    my @there = grep { $guests->{$_}{node} eq $node } keys $guests->%*;
    return 1 if !@there;
    for my $vmid (grep { ($guests->{$_}{type} // '') ne 'lxc' } @there) {
        my $config = eval { PVE::Cluster::get_config("nodes/$node/qemu-server/$vmid.conf") };
        return 1 if !defined $config;

        # The sections are snapshots and pending changes.
        $config =~ s/^\[.*//ms;
        return 1 if $config =~ /^(?!unused)\w+:.*(?<![\w.-])\Q$disk->{volid}\E(?:,|\s*$)/m;
    }
    return 0;
}

sub refuse_lost ($disk, $source) {
    my $what = "The guest that uses $disk->{volname} cannot migrate to this node.";
    my $why = "$source no longer holds the disk, which may lack writes that the guest has made";
    return fail('HOLD_LOST', $what, $why, "on $source, stop the guest, and start it again");
}

# Return this node's hold or undef, and then the holds of other nodes.
sub holds ($daemon, $volume) {
    my $status = $daemon->get("volumes/$volume");
    my @all = grep { defined } $status->@{qw(holder second_holder)};
    my $own = first { $_->{node} eq this_node() } @all;
    return ($own, grep { $_->{node} ne this_node() } @all);
}

# End the holds of other nodes, so that none of their writes lands any more. Die unless Proxmox
# counts this node as the guest's owner. Each release names its hold, and so ends no later one.
sub take_from ($daemon, $disk, @holds) {
    refuse_held($disk, @holds) if !is_owner($disk);
    my $volume = volume_of($disk);
    for my $hold (@holds) {
        warn "repl: taking $disk->{volname} from $hold->{node}, as its guest is on this node\n";

        # The holder first writes its cache back. The daemon refuses only while that makes progress.
        my $release = sub { $daemon->post("volumes/$volume/release", $hold->%{qw(node number)}) };
        1 until unless_code(['HOLDER_SYNCING'], $release);
    }
    return;
}

# Without quorum, this node's view of the guests may be outdated.
sub is_owner ($disk) {
    return PVE::Cluster::check_cfs_quorum(1) && has_guest($disk);
}

sub has_guest ($disk) {
    PVE::Cluster::cfs_update(1);
    my $guest = PVE::Cluster::get_vmlist()->{ids}{ $disk->{vmid} };
    return $guest && $guest->{node} eq this_node();
}

sub is_migrating ($disk) {
    my $locks = PVE::Cluster::get_guest_config_property('lock', $disk->{vmid});
    return ($locks->{ $disk->{vmid} }{lock} // '') eq 'migrate';
}

sub refuse_held ($disk, @holds) {
    my $nodes = join ' and ', map { $_->{node} } @holds;
    my $why = PVE::Cluster::check_cfs_quorum(1)
        ? "only the node that has guest $disk->{vmid} may take it from there"
        : 'Proxmox has no quorum, so this node may not take it from there';
    my $next = "stop what uses it on $nodes, and run there:  replctl detach $disk->{name}";
    return fail('VOLUME_HELD', "$disk->{volname} is held by $nodes.", $why, $next);
}

sub deactivate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    my $daemon = daemon($scfg);
    my $deactivate = sub {
        my $disk = disks_in($daemon->get('cluster/owned'), $storeid)->{$volname} or return;
        my $volume = volume_of($disk);
        return detach($daemon, with_snapshot($volume, $snapname)) if $snapname;

        # Proxmox never repeats this call, so the daemon completes what cannot finish now.
        return leave($daemon, $volume, '--deferred');
    };
    patiently($DEACTIVATE_WAIT_S, [@UNSETTLED, 'ATTACH_BUSY'], $deactivate);
    return 1;
}

sub unmap_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    return $class->deactivate_volume($storeid, $scfg, $volname, $snapname);
}

# Remove this node's devices of the volume, and end its hold. Another node's hold stays.
sub leave ($daemon, $volume, @options) {

    # After a clone, Proxmox leaves a snapshot active. No other node could then delete it.
    for my $snapshot (attached_snapshots($daemon, $volume)) {
        unless_code(['DEVICE_IN_USE'], sub { detach($daemon, with_snapshot($volume, $snapshot)) });
    }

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
    leave($daemon, volume_of($disk));
    my (undef, @others) = holds($daemon, volume_of($disk));
    take_from($daemon, $disk, @others) if @others;
    return;
}

sub attached_snapshots ($daemon, $volume) {
    opendir(my $links, $daemon->device_path('')) or return;
    return map { /\A\Q$volume\E\@($SNAPSHOT_NAME)\z/ } readdir $links;
}

sub detach ($daemon, $name, @options) {
    return unless_code(['NOT_ATTACHED'], sub { $daemon->replctl('detach', $name, @options) });
}

# The unflushed writes of such a device were lost with its hold.
sub detach_leftover ($daemon, $volume) {
    return if !-l $daemon->device_path($volume);
    return unless_code(['WRITES_LOST'], sub { detach($daemon, $volume) });
}

# Return whether this node is now without a device of the volume.
sub detach_if_unused ($daemon, $volume) {
    return unless_code(['DEVICE_IN_USE'], sub { detach_leftover($daemon, $volume); 1 });
}

# Growth.

sub volume_resize ($class, $scfg, $storeid, $volname, $size, $running = 0, $snapname = undef, @) {
    fail('USAGE', 'A snapshot cannot be resized.') if $snapname;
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
    my $volume = volume_of(current_disk($daemon, $storeid, $volname));
    $daemon->post("volumes/$volume/snapshot-create", name => snapshot_name($snapname));
    return;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $daemon = daemon($scfg);
    my $volume = volume_of(current_disk($daemon, $storeid, $volname));

    # A container's backup deletes its snapshot without deactivating it.
    detach($daemon, with_snapshot($volume, $snapname));
    delete_snapshot($daemon, $volume, $snapname);
    return;
}

sub delete_snapshot ($daemon, $volume, $name) {
    my $delete = sub { $daemon->post("volumes/$volume/snapshot-delete", name => $name) };
    return unless_code(['NO_SUCH_SNAPSHOT'], $delete);
}

# Proxmox asks for every disk before it stops the guest, and before it changes any of them.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $daemon = daemon($scfg);
    my $volume = volume_of(current_disk($daemon, $storeid, $volname));
    my $name = snapshot_name($snapname);
    if (!any { $_->{name} eq $name } snapshots($daemon, $volume)) {
        my $why = 'a node deletes its oldest snapshots when it runs out of space for them';
        my $next = "replctl snapshot list $volume";
        fail('NO_SUCH_SNAPSHOT', "$volname has no snapshot $name.", $why, $next);
    }
    my $rehearse = sub {
        $daemon->post("volumes/$volume/snapshot-rollback", name => $name, dry_run => JSON::true);
    };
    unless_code(['ROLLBACK_CLIENTS'], $rehearse);
    return 1;
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snapname, @) {
    my $daemon = daemon($scfg);
    my $disk = current_disk($daemon, $storeid, $volname);
    my $volume = volume_of($disk);
    my $name = snapshot_name($snapname);
    vacate($daemon, $disk);
    1 until $daemon->post("volumes/$volume/snapshot-rollback", name => $name)->{done};

    # Each rollback keeps the former data as a snapshot. Proxmox shows none, so they would pile up.
    my @undos = grep { $_->{kind} eq 'rollback' } snapshots($daemon, $volume);
    pop @undos;
    for my $undo (@undos) {
        unless_code(['SNAPSHOT_IN_USE'], sub { delete_snapshot($daemon, $volume, $undo->{name}) });
    }
    return;
}

# Return the volume's snapshots, the oldest first.
sub snapshots ($daemon, $volume) {
    return $daemon->get("volumes/$volume/snapshots", $SNAPSHOT_LIST_TIMEOUT_S)->{snapshots}->@*;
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
    $class->deactivate_volume($storeid, $scfg, $volname, $snapshot) if !$was_active;
    die $error if !$is_sent;
    return;
}

sub volume_import ($class, $scfg, $storeid, $stream, $volname, $format, $snapshot, @options) {
    my ($base, $with_snapshots, $may_rename) = @options;
    require_plain_stream($format, $base, $with_snapshots);
    my (undef, $name, $vmid) = $class->parse_volname($volname);
    my $size_bytes = number(read_size($stream));

    # Proxmox takes the storage's lock for its own allocations, but not for an import.
    my $allocate = sub {
        my $is_taken = $class->list_images($storeid, $scfg, undef, ["$storeid:$name"])->@*;
        my $wanted = $is_taken && $may_rename ? undef : $name;
        my $size_kib = volume_bytes($size_bytes) / 1024;
        return $class->alloc_image($storeid, $scfg, $vmid, 'raw', $wanted, $size_kib);
    };
    my $made = $class->cluster_lock_storage($storeid, $scfg->{shared}, undef, $allocate);

    my $fill = sub {
        receive_device($stream, $class->map_volume($storeid, $scfg, $made), $size_bytes);

        # Only a detach that has finished has flushed the data.
        my $daemon = daemon($scfg);
        leave($daemon, volume_of(disk_in($daemon->get('cluster/owned'), $storeid, $made)));
    };
    return "$storeid:$made" if eval { $fill->(); 1 };
    my $error = $@;
    eval { $class->free_image($storeid, $scfg, $made); 1 } or warn $@;
    die $error;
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

# Return the storage's volumes in a listing, by disk name. Each gains `volname`, `volid`, `vmid`.
sub disks_in ($listing, $storeid) {
    my $prefix = label($storeid, '');
    my $pattern = qr/\A\Q$prefix\E(vm-($VMID)-(?:$DISK_KIND))\z/;
    my %disks;
    for my $volume ($listing->{volumes}->@*) {
        my ($volname, $vmid) = ($volume->{owner} // '') =~ $pattern or next;
        $volume->{volname} = $volname;
        $volume->{volid} = "$storeid:$volname";
        $volume->{vmid} = $vmid;
        ($volume->{size_bytes}) = $volume->{size_bytes} =~ /\A([0-9]+)\z/;
        $volume->{size_bytes} += 0;
        $volume->{twin} = $disks{$volname}{name} if $disks{$volname};
        $disks{$volname} = $volume;
    }
    return \%disks;
}

sub disk_in ($listing, $storeid, $volname) {
    return disks_in($listing, $storeid)->{$volname}
        // fail('NO_SUCH_VOLUME', "$storeid has no disk $volname.", '', "pvesm list $storeid");
}

# Return a disk for a request that changes something. An outdated label may be another guest's now.
sub current_disk ($daemon, $storeid, $volname) {
    return disk_in(current($daemon, 'cluster/owned'), $storeid, $volname);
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
sub free_volume_name ($cluster, $volname) {
    my %is_taken = map { $_->{name} => 1 } $cluster->{volumes}->@*;
    my $name = $volname;
    my $suffix = 0;
    $name = "$volname." . ++$suffix while $is_taken{$name};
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

sub number ($value) {
    return 0 + checked($value, $NUMBER, 'number');
}

# Round up no further than a volume needs, because a live move of a disk requires equal sizes.
sub volume_bytes ($size_bytes) {
    my $blocks = int($size_bytes / $BLOCK_BYTES);
    $blocks++ if $blocks * $BLOCK_BYTES < $size_bytes;
    return max($blocks * $BLOCK_BYTES, $VOLUME_BYTES_MIN);
}

1;
