# The check that all the data which a task has copied into a disk has reached the volume.
#
# Proxmox copies into the page cache, and neither `qemu-img convert`, `umount` nor QEMU's saving of
# RAM reports a failed write-back. So the task keeps the device open, and syncs it at its next call
# of the plugin. A synchronous request, which runs in pvedaemon itself, opens it only for that sync.
package PVE::Storage::Custom::Repl::Copies;

use 5.036;

use Exporter qw(import);
use Fcntl qw(O_RDONLY S_IWUSR);
use Hash::Util::FieldHash qw(fieldhash);
use IO::Handle;
use List::Util qw(any);
use POSIX ();
use Scalar::Util qw(weaken);

use PVE::RESTEnvironment;
use PVE::Storage::Custom::Repl::Daemon qw(fail open_device);
use PVE::Storage::Custom::Repl::Guests qw(lock_of qemu_pid_of unsafe_source_of);

our @EXPORT_OK = qw(
    check_at_end_of check_at_end_of_block confirm_copy expect_rewrite forget_copy is_being_filled
    is_task refuse_lost_rewrite sync_rewrite watch_copy watch_with_ram
);

# By process and disk, because a forked task inherits this. Each has its `disk` and its `path`, and
# a task's open `device` or a request's `scfg`, which is undefined once that request has ended.
# A guest's saved RAM also has `unflushed`: by disk, the open devices that QEMU never flushes.
my %copies;
# By a storage's configuration or a signal's handler. Perl deletes an entry when it frees that.
fieldhash my %final_checks;
# By process and disk: the `path` of an existing disk to which a task may write, and its `device`
# if the task keeps that open.
my %rewrites;

# Watch a new disk before its data is written, and return whether its device is open now. A daemon
# would keep it open for ever.
sub watch_copy ($daemon, $scfg, $disk, $volume) {
    my %copy = (disk => $disk, path => $daemon->device_path($volume));
    if (is_task()) {

        # Proxmox removes the lock of a live restore or import before the check.
        $copy{is_streamed} = any { lock_of($disk->{vmid}) eq $_ } qw(create import);
        $copy{device} = open_device($copy{path});
    }
    else {
        $copy{scfg} = $scfg;
        weaken $copy{scfg};
    }
    $copies{$$}{ $disk->{volid} } = \%copy;
    return defined $copy{device};
}

# Have each check of a guest's saved RAM also sync this disk of the guest.
sub watch_with_ram ($ram_volid, $volid, $path) {
    sysopen(my $device, $path, O_RDONLY) or end_as_mismatched($ram_volid, $volid, "$!");
    $copies{$$}{$ram_volid}{unflushed}{$volid} = $device;
    return;
}

sub is_task () {
    return 1 if PVE::RESTEnvironment->is_worker();
    my $environment = eval { PVE::RESTEnvironment->get() };
    return $environment && $environment->{type} eq 'cli';
}

# Return whether this task, or pvedaemon's present request, has activated the disk for a copy.
sub is_being_filled ($volid) {
    my $copy = $copies{$$}{$volid} or return 0;
    return defined($copy->{device} // $copy->{scfg});
}

sub forget_copy ($volid) {
    delete $copies{$$}{$volid};
    delete $rewrites{$$}{$volid};
    return;
}

sub expect_rewrite ($daemon, $volid, $volume, $keeps_open) {
    return if !is_task();
    my $rewrite = $rewrites{$$}{$volid} //= { path => $daemon->device_path($volume) };
    $rewrite->{device} //= open_device($rewrite->{path}) if $keeps_open;
    return;
}

# Sync what this task may have written to an existing disk. Return the error, or ''.
sub sync_rewrite ($volid) {
    my $rewrite = delete $rewrites{$$}{$volid} or return '';
    my $device = $rewrite->{device};
    return "$!" if !$device && !sysopen($device, $rewrite->{path}, O_RDONLY);
    return $device->sync() ? '' : "$!";
}

sub refuse_lost_rewrite ($volid, $error) {
    my $what = "$volid may lack what this task has written.";
    return fail('WRITES_LOST', $what, "its device has failed: $error", 'repeat the task');
}

# End the process unless the disk has all that was written to it. Proxmox ignores an error of the
# calls that follow a copy, and would then delete the copy's source.
sub confirm_copy ($volid) {
    my $copy = $copies{$$}{$volid} or return;
    return confirm_copy_of_request($volid) if !$copy->{device};

    # QEMU mirrors all disks of a running guest's clone until the last one is ready.
    return if has_writer($copy->{device}) && lock_of($copy->{disk}{vmid}) eq 'clone';
    check_copy($copy);
    return forget_copy($volid);
}

# Between two requests, a device can go for good reasons. pvedaemon replaces a process that ends.
sub confirm_copy_of_request ($volid) {
    my $copy = delete $copies{$$}{$volid};
    return if !$copy->{scfg};
    sysopen($copy->{device}, $copy->{path}, O_RDONLY) or end_as_incomplete($volid, "$!");
    return check_copy($copy);
}

sub check_copy ($copy) {
    my $unflushed = $copy->{unflushed} // {};
    for my $volid (sort keys $unflushed->%*) {
        $unflushed->{$volid}->sync() or end_as_mismatched($copy->{disk}{volid}, $volid, "$!");
    }
    return if is_synced_by_guest($copy);
    return if $copy->{device}->sync();
    return end_as_incomplete($copy->{disk}{volid}, "$!");
}

# After a live move, the guest already runs on this disk. Its QEMU has synced the copy, unless the
# drive's cache mode ignores flushes. QEMU syncs neither its RAM nor what it streams from a backup.
sub is_synced_by_guest ($copy) {
    my $disk = $copy->{disk};
    return 0 if $copy->{is_streamed} || $disk->{kind} =~ /\Astate-/;
    my $pid = qemu_pid_of($disk->{vmid}) or return 0;
    return has_writer($copy->{device}, $pid) && !unsafe_source_of($disk);
}

sub end_as_incomplete ($volid, $error) {
    return end_task("The new disk $volid is incomplete.", $error, advice_for($volid));
}

sub end_as_mismatched ($ram_volid, $volid, $error) {
    my $what = "$volid may lack writes that the guest has made before its RAM was saved.";
    return end_task($what, $error, advice_for($ram_volid));
}

sub end_task ($what, $error, $next) {
    eval { fail('WRITES_LOST', $what, "its device has failed: $error", $next) } or warn $@;
    return POSIX::_exit(1);
}

sub advice_for ($volid) {
    my ($vmid, $snapname) = $volid =~ /:vm-([0-9]+)-state-(.+)/
        or return 'keep the source, and remove this disk or its new guest. Then repeat the task';
    my $is_hibernation = $snapname =~ /\Asuspend-[0-9]{4}-[0-9]{2}-[0-9]{2}\z/;
    my $discard =
        $is_hibernation ? "qm set $vmid --delete vmstate" : "qm delsnapshot $vmid $snapname";
    return "discard the saved RAM:  qm unlock $vmid && $discard";
}

# After a hibernation, a running guest's clone, a live restore or a restore from a backup provider,
# Proxmox need not call the plugin at all. But each of its functions has its own `$scfg`, so check
# the disk when that is freed.
sub check_at_end_of ($reference, $volid) {
    $final_checks{$reference}{$volid} //= bless { volid => $volid }, __PACKAGE__;
    return;
}

# A container's clone ends by writing to its mounted disks, and its `$scfg` outlives the task. But
# the block around that has a `local` handler of SIGINT, so check the disk when that is freed.
sub check_at_end_of_block ($volid) {
    my $handler = $SIG{INT};
    return if ref $handler ne 'CODE';

    # Perl frees only a closure. With `local`, this one would not last for the caller's block.
    my $closure = sub (@arguments) { $handler->(@arguments) };
    $SIG{INT} = $closure;    ## no critic (RequireLocalizedPunctuationVars)
    return check_at_end_of($closure, $volid);
}

# The disk stays watched, because the function that ends may only have prepared the copy.
sub DESTROY ($check) {

    # At its exit, Perl may have closed the device first.
    return if ${^GLOBAL_PHASE} eq 'DESTRUCT';
    local ($@, $!) = ('', 0);
    my $copy = $copies{$$}{ $check->{volid} } or return;
    return check_copy($copy);
}

# Return whether this process, or any, may write to the device. A descriptor's link has its mode.
sub has_writer ($device, $pid = '[0-9]*') {
    my $name = readlink '/proc/self/fd/' . fileno $device;
    my @links = grep { (readlink($_) // '') eq $name } glob "/proc/$pid/fd/*";
    return any { ((lstat $_)[2] // 0) & S_IWUSR } @links;
}

1;
