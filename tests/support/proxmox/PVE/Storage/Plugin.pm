# A stand-in for the base class of Proxmox's storage plugins, with the one method that ours calls.
package PVE::Storage::Plugin;

use 5.036;

use Fcntl qw(LOCK_EX);

# The file that stands for the storage's lock in the cluster filesystem.
our $LOCK_PATH;
our $IS_LOCKED = 0;
# How long the last caller was prepared to wait for the lock.
our $LOCK_WAIT_S;

# Proxmox waits 10 s for the lock unless it is told otherwise, and aborts its holder after 60 s.
sub cluster_lock_storage ($class, $storage, $is_shared, $timeout_s, $action, @arguments) {
    open(my $lock, '>', $LOCK_PATH) or die "$!\n";
    $LOCK_WAIT_S = $timeout_s || 10;
    local $SIG{ALRM} = sub { die "the lock has timed out\n" };
    alarm $LOCK_WAIT_S;
    flock($lock, LOCK_EX);
    alarm 60;
    local $IS_LOCKED = 1;
    my $result;
    my $has_succeeded = eval { $result = $action->(@arguments); 1 };
    alarm 0;
    close $lock;
    die $@ if !$has_succeeded;
    return $result;
}

1;
