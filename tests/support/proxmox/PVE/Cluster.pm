# A stand-in for the client of Proxmox's cluster filesystem. A test says what it knows.
package PVE::Cluster;

use 5.036;

our $HAS_QUORUM;
# By guest id: its `node`, its `type`, its `lock` if it has one, and the text of its `config`.
# A virtual machine that runs may have the `pid` of its QEMU. A guest whose configuration
# is about to change has a `first_config`, which only the first read gets.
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
    return if $guest->{node} ne $node || $folder ne $own_folder;
    return delete $guest->{first_config} // $guest->{config};
}

sub get_guest_config_property ($property, $guest) {
    my $value = $GUESTS{$guest}{$property};
    return defined $value ? { $guest => { $property => $value } } : {};
}

1;
