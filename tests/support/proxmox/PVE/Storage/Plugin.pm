# A stand-in for the base class of Proxmox's storage plugins, with the one method that ours calls.
package PVE::Storage::Plugin;

use 5.036;

# The tests make one call at a time, so they need no lock.
sub cluster_lock_storage ($class, $storage, $is_shared, $timeout_s, $action) {
    return $action->();
}

1;
