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
use overload q{""} => sub ($self, @) { $self->{type} }, fallback => 1;

our @EXPORT_OK = qw(expect_mount with_device_to_mount);

my $device_to_mount;

sub expect_mount ($device) {
    $device_to_mount = $device;
    return;
}

# Return a disk's type. After `expect_mount`, that device is closed when the result is freed.
sub with_device_to_mount ($type) {
    my $device = $device_to_mount or return $type;
    undef $device_to_mount;
    return bless { type => $type, device => $device }, __PACKAGE__;
}

1;
