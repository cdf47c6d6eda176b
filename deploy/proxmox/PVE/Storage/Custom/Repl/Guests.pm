# What Proxmox's cluster filesystem says about the guests that use a disk.
#
# A disk's name has a guest's id, but any guest can use the disk. So the configurations decide.
package PVE::Storage::Custom::Repl::Guests;

use 5.036;

use Exporter qw(import);
use List::Util qw(any first);

use PVE::Cluster;

our @EXPORT_OK = qw(
    are_shared disks_used_by guests_snapshots is_configured is_hibernating is_kept_snapshot
    is_migrating is_parent_snapshot is_snapshot_with_ram is_unfinished_snapshot lock_of
    may_be_used_on qemu_pid_of snapshot_sections times_of unsafe_source_of unsafe_writer_of users_of
    why_not_taken
);

my %UNIT_BYTES = ('' => 1, K => 1 << 10, M => 1 << 20, G => 1 << 30, T => 1 << 40);
# A volume exceeds the size that Proxmox has asked for by less than this.
my $ROUNDING_BYTES = 1 << 20;
my $SIZE_TIMEOUT_S = 10;

# Return why `$node` may not take the disk from these holders, or ''.
sub why_not_taken ($disk, $node, @holders) {

    # Without quorum, this node's view of the guests may be outdated.
    if (!PVE::Cluster::check_cfs_quorum(1)) {
        return 'Proxmox has no quorum, so this node may not take it from there';
    }
    my @users = users_of($disk);
    my %is_holder = map { $_ => 1 } @holders;
    for my $user (grep { $is_holder{ $_->{node} } } @users) {
        return "it is a disk of guest $user->{vmid}, which is on $user->{node}";
    }
    return '' if !@users || any { $_->{node} eq $node } @users;
    return "only the node that has guest $users[0]{vmid} may take it from there";
}

sub disks_used_by ($vmid, @disks) {
    my ($guest) = grep { $_->{vmid} eq $vmid } guests() or return;
    my $text = drives_text($guest);
    return grep { has_drive($text, $_) } @disks;
}

# Return whether a guest or one of its snapshots has this path as a drive.
sub is_configured ($path) {
    return any { /^\w+:.*[ ,=]\Q$path\E(?:,|\s*$)/m } configs();
}

# Return the name of a drive that QEMU never flushes and may be copying to this new disk, or ''.
sub unsafe_source_of ($disk) {
    return first_unsafe(possible_sources_of($disk));
}

# Return the name of a drive that QEMU never flushes and that writes to this disk, or ''.
sub unsafe_writer_of ($disk) {
    my @drives = grep { has_drive($_, $disk) } map { drives_of($_) } users_of($disk);
    return first_unsafe(grep { !/[ ,]ro=(?:1|on|true|yes)\b/ } @drives);
}

sub first_unsafe (@drives) {
    my $drive = first { /[ ,]cache=unsafe\b/ } @drives or return '';
    return $drive =~ s/:.*//r;
}

# Return the lines of the present configuration that give a virtual machine a disk.
sub drives_of ($guest) {
    my ($present) = sections(config_of($guest) // '');
    my @lines = $present =~ /^((?:efidisk|ide|sata|scsi|virtio)[0-9]+:.*)/mg;
    return grep { !/[ ,]media=cdrom\b/ } @lines;
}

# Proxmox does not say which drive it copies, but it gives the copy that drive's size.
sub possible_sources_of ($disk) {
    my @drives = map { drives_of($_) } grep { $_->{vmid} eq $disk->{vmid} } guests();
    my @own = grep { has_drive($_, $disk) } @drives;
    return @own if @own;
    my $is_migrating = is_migrating($disk);
    @drives = grep { !is_shared($_) } @drives if $is_migrating;
    my @same_size = grep { has_size($disk, drive_bytes($_)) } @drives;

    # A migration first corrects the configured sizes. In a move, they can be out of date.
    push @same_size, grep { may_have_size_of($disk, $_) } @drives
        if !$is_migrating && first_unsafe(@drives);
    return @same_size ? @same_size : @drives;
}

sub has_size ($disk, $size_bytes) {
    return abs($disk->{size_bytes} - $size_bytes) < $ROUNDING_BYTES;
}

# Return false only if Proxmox cannot move the drive, or its storage reports another size.
sub may_have_size_of ($disk, $drive) {
    my $volid = volid_of($drive) or return 0;
    my $config = PVE::Storage::config();
    my $size_bytes = eval { PVE::Storage::volume_size_info($config, $volid, $SIZE_TIMEOUT_S) };
    return !$size_bytes || has_size($disk, $size_bytes);
}

# PVE::Storage loads the plugin, and so cannot be imported here.
sub is_shared ($drive) {
    my ($storeid) = split /:/, volid_of($drive) or return 0;
    return PVE::Storage::config()->{ids}{$storeid}{shared};
}

# Return '' for a drive that is on no storage, such as a device of the host.
sub volid_of ($drive) {
    my ($volid) = $drive =~ /(?:[ ,](?:file|volume)=|[ ,])([\w.-]+:[^,]+)/;
    return $volid // '';
}

sub drive_bytes ($drive) {
    my ($count, $unit) = $drive =~ /[ ,]size=([0-9.]+)([KMGT]?)/ or return 0;
    return $count * $UNIT_BYTES{$unit};
}

sub is_snapshot_with_ram ($disk, $snapname) {
    return any { /^vmstate:/m } snapshot_sections($disk, $snapname);
}

sub times_of (@snapshots) {
    return map { $_->{section} =~ /^snaptime: *([0-9]+)/m } @snapshots;
}

sub is_unfinished_snapshot ($disk, $snapname) {
    return any { /^snapstate:/m } snapshot_sections($disk, $snapname);
}

# Only a snapshot that was finished can be a parent. A deletion overwrites `snapstate` first.
sub is_parent_snapshot ($disk, $snapname) {
    my @configs = grep { sections_named($_, $disk, $snapname) } configs();
    return any { /^parent: *\Q$snapname\E\s*$/m } @configs;
}

# Return whether a guest has the snapshot, and is not deleting it. A task that is unfinished counts
# only if it has reached the disk, and so has put its time into the record.
sub is_kept_snapshot ($disk, $snapname, $recorded_s) {
    my @snapshots = grep { !$_->{is_backup} } guests_snapshots($disk, $snapname);
    my @kept = grep { !/^snapstate: *delete/m } map { $_->{section} } @snapshots;
    return any { !/^snapstate:/m || /^snaptime: *\Q$recorded_s\E\s*$/m } @kept;
}

# Return whether several guests have these snapshots, and not only for backups.
sub are_shared (@snapshots) {
    return @snapshots > 1 && any { !$_->{is_backup} } @snapshots;
}

# Return the `section` of each guest's snapshot that has this name and the disk, and `is_backup`.
# The section of a container's backup is no evidence, because it also has the disks that the backup
# leaves out. Proxmox reserves that name only for containers.
sub guests_snapshots ($disk, $snapname) {
    my @snapshots;
    for my $guest (guests()) {
        my $is_backup = $snapname eq 'vzdump' && $guest->{type} eq 'lxc';
        my @sections = sections_named(config_of($guest) // '', $disk, $snapname);
        push @snapshots, map { +{ section => $_, is_backup => $is_backup } } @sections;
    }
    return @snapshots;
}

# Proxmox writes a snapshot's section before it has the disks' snapshots taken.
sub snapshot_sections ($disk, $snapname) {
    return map { $_->{section} } guests_snapshots($disk, $snapname);
}

sub sections_named ($config, $disk, $snapname) {
    return grep { /\A\[\Q$snapname\E\]/ && has_drive($_, $disk) } sections($config);
}

sub configs () {
    return map { config_of($_) // '' } guests();
}

sub is_hibernating ($disk) {
    return any { lock_of($_->{vmid}) eq 'suspending' } users_of($disk);
}

sub is_migrating ($disk) {
    return any { lock_of($_->{vmid}) eq 'migrate' } users_of($disk);
}

# Return false only if no virtual machine on that node has the disk as one of its present drives.
sub may_be_used_on ($node, $disk) {
    my @there = grep { $_->{node} eq $node } guests();
    return 1 if !@there;
    for my $guest (grep { $_->{type} ne 'lxc' } @there) {
        my $config = eval { config_of($guest) };
        return 1 if !defined $config;
        my ($present) = sections($config);
        return 1 if has_drive($present, $disk);
    }
    return 0;
}

# Return the guests that have the disk as a drive or a mount point, or else the one in its name.
sub users_of ($disk) {
    my @guests = guests();
    my @users = grep { has_drive(drives_text($_), $disk) } @guests;
    return @users if @users;

    # Proxmox fills a disk that it has named itself before a configuration has that disk.
    return grep { $disk->{has_own_name} && $_->{vmid} eq $disk->{vmid} } @guests;
}

# Return the present configuration and the pending changes, which have a drive during its hot-plug.
sub drives_text ($guest) {
    my ($present, @others) = sections(config_of($guest) // '');
    my @pending = grep { /\A\[(?:PENDING|pve:pending)\]/i } @others;
    return join '', $present, @pending;
}

# Return the present configuration, and then each snapshot and the pending changes.
sub sections ($config) {
    return split /^(?=\[)/m, "\n$config";
}

sub has_drive ($section, $disk) {
    return $section =~ /^(?!unused)\w+:.*(?<![\w.-])\Q$disk->{volid}\E(?:,|\s*$)/m;
}

# Return each guest's `vmid`, `node` and `type`.
sub guests () {
    PVE::Cluster::cfs_update(1);
    my $by_id = PVE::Cluster::get_vmlist()->{ids} // {};
    return map { +{ $by_id->{$_}->%{qw(node type)}, vmid => $_ } } sort keys $by_id->%*;
}

# Return the text, or undef if the guest has just left that node.
sub config_of ($guest) {
    my $folder = $guest->{type} eq 'lxc' ? 'lxc' : 'qemu-server';
    return scalar PVE::Cluster::get_config("nodes/$guest->{node}/$folder/$guest->{vmid}.conf");
}

# Return the process id of a virtual machine that runs on this node, or 0.
sub qemu_pid_of ($vmid) {

    # Only a program that has loaded qemu-server can have made a QEMU write to a disk.
    my $find = PVE::QemuServer::Helpers->can('vm_running_locally') or return 0;
    return $find->($vmid) // 0;
}

sub lock_of ($vmid) {
    return PVE::Cluster::get_guest_config_property('lock', $vmid)->{$vmid}{lock} // '';
}

1;
