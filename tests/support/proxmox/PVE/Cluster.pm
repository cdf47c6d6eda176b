# A stand-in for the client of Proxmox's cluster filesystem. A test says what it knows.
package PVE::Cluster;

use 5.036;

our $HAS_QUORUM;
# By guest id: its `node`, its `type`, its `lock` if it has one, and the text of its `config`.
# A virtual machine that runs may have the `pid` of its QEMU.
our %GUESTS;

# As in Proxmox, the list of guests is a cache that only an update fills.
my %cached_guests;

sub check_cfs_quorum ($) {
    return $HAS_QUORUM;
}

sub cfs_update ($) {
    %cached_guests = %GUESTS;
    return;
}

sub get_vmlist () {
    return { ids => \%cached_guests };
}

sub get_config ($path) {
    my ($node, $folder, $id) = $path =~ m{\Anodes/([^/]+)/([^/]+)/([0-9]+)\.conf\z} or return;
    my $guest = $GUESTS{$id};
    my $own_folder = $guest->{type} eq 'lxc' ? 'lxc' : 'qemu-server';
    return $guest->{node} eq $node && $folder eq $own_folder ? $guest->{config} : undef;
}

sub get_guest_config_property ($property, $guest) {
    my $value = $GUESTS{$guest}{$property};
    return defined $value ? { $guest => { $property => $value } } : {};
}

1;
