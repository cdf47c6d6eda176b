# The check that all the data which a task has copied into its new disk has reached the volume.
#
# Proxmox copies into the page cache, and neither `qemu-img convert` nor `umount` reports a failed
# write-back. So the task keeps the device open, and syncs it at its next call of the plugin.
package PVE::Storage::Custom::Repl::Copies;

use 5.036;

use Exporter qw(import);
use Fcntl qw(O_RDONLY S_IWUSR);
use IO::Handle;
use List::Util qw(any);
use POSIX ();

use PVE::RESTEnvironment;
use PVE::Storage::Custom::Repl::Daemon qw(fail);

our @EXPORT_OK = qw(confirm_copies confirm_copy forget_copy watch_copy);

# By process and disk, because a forked task inherits this.
my %devices;

# Open a new disk's device before its data is written. A daemon would keep it open for ever.
sub watch_copy ($volid, $path) {
    return if !is_task();
    sysopen(my $device, $path, O_RDONLY)
        or fail('NOT_ATTACHED', "Cannot open $path.", "$!", 'repeat the task');
    $devices{$$}{$volid} = $device;
    return;
}

sub is_task () {
    return 1 if PVE::RESTEnvironment->is_worker();
    my $environment = eval { PVE::RESTEnvironment->get() };
    return $environment && $environment->{type} eq 'cli';
}

sub forget_copy ($volid) {
    delete $devices{$$}{$volid};
    return;
}

# End the process unless the disk has all that was written to it. Proxmox ignores an error of the
# calls that follow a copy, and would then delete the copy's source.
sub confirm_copy ($volid) {
    my $device = delete $devices{$$}{$volid} or return;

    # After a live move, the guest already runs on this disk. Its QEMU has synced the copy.
    return if has_writer($device) || $device->sync();
    my $why = "its device has failed: $!";
    my $next = 'keep the source, and remove this disk or its new guest. Then repeat the task';
    eval { fail('WRITES_LOST', "The new disk $volid is incomplete.", $why, $next) } or warn $@;
    return POSIX::_exit(1);
}

# A restore from a backup provider calls no method for its disks after the copy. It only activates
# the storage and lists it, and ignores an error of both.
sub confirm_copies () {
    confirm_copy($_) for sort keys $devices{$$}->%*;
    return;
}

# The mode of a descriptor's link tells how it was opened.
sub has_writer ($device) {
    my $name = readlink '/proc/self/fd/' . fileno $device;
    my @links = grep { (readlink($_) // '') eq $name } glob '/proc/[0-9]*/fd/*';
    return any { ((lstat $_)[2] // 0) & S_IWUSR } @links;
}

1;
