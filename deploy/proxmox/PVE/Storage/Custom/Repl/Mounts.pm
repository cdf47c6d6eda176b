# The device that Proxmox is about to mount, which stays open until that mount has ended.
#
# Proxmox resolves a disk's path to a device's number, and then runs `mount`. If the device were
# force-detached in between, only an open descriptor would keep its number from another disk.
#
# No call of the plugin follows the mount, and a backup job runs on for hours. But Proxmox asks for
# the disk's type just after it has mapped the disk, and keeps the answer until it has mounted that.
# So the answer is an object that reads as the type, and has the descriptor.
package PVE::Storage::Custom::Repl::Mounts;

use 5.036;

use Exporter qw(import);
use Fcntl qw(SEEK_SET);
use overload q{""} => sub ($self, @) { $self->{type} }, fallback => 1;

use PVE::Storage::Custom::Repl::Daemon qw(fail);

our @EXPORT_OK = qw(expect_mount require_replayed_journal with_device_to_mount);

my $SUPERBLOCK_OFFSET = 1024;
my $SUPERBLOCK_BYTES = 1024;
# The fields s_magic and s_feature_incompat of ext4.
my $SUPERBLOCK_LAYOUT = '@56 v @96 V';
my $EXT4_MAGIC = 0xEF53;
my $NEEDS_RECOVERY = 0x4;

my $device_to_mount;

sub expect_mount ($device) {
    $device_to_mount = $device;
    return;
}

# Proxmox mounts a snapshot or a template with `noload`, and so would miss the files that are only
# in its journal. It takes a snapshot even if the freeze has failed, as on a failed device.
sub require_replayed_journal ($device, $name) {
    return if !needs_recovery($device, $name);
    my $why = 'its filesystem was neither frozen nor unmounted, and Proxmox would not replay its '
        . 'journal, so synced files could be missing';
    my $next = 'for a backup of a running container, stop and start it, and repeat the task. '
        . 'Otherwise use a linked clone, which replays the journal:  pct clone ... --full 0';
    return fail('ATTACH_IMPOSSIBLE', "$name cannot be mounted.", $why, $next);
}

sub needs_recovery ($device, $name) {
    sysseek($device, $SUPERBLOCK_OFFSET, SEEK_SET);
    sysread($device, my $superblock, $SUPERBLOCK_BYTES)
        or fail('NOT_ATTACHED', "Cannot read $name.", "$!", 'repeat the task');
    my ($magic, $features) = unpack $SUPERBLOCK_LAYOUT, $superblock;
    return $magic == $EXT4_MAGIC && $features & $NEEDS_RECOVERY;
}

# Return a disk's type. After `expect_mount`, that device is closed when the result is freed.
sub with_device_to_mount ($type) {
    my $device = $device_to_mount or return $type;
    undef $device_to_mount;
    return bless { type => $type, device => $device }, __PACKAGE__;
}

1;
