# A stand-in for the module of qemu-server that finds a guest's QEMU.
package PVE::QemuServer::Helpers;

use 5.036;

use PVE::Cluster;

sub vm_running_locally ($vmid) {
    return $PVE::Cluster::GUESTS{$vmid}{pid};
}

1;
