# The space and the health of a storage, from the daemon's listing of the cluster.
#
# Proxmox has no field for a storage's health, so that goes into its logs.
package PVE::Storage::Custom::Repl::Status;

use 5.036;

use Exporter qw(import);
use List::Util qw(min sum0);

use PVE::RESTEnvironment;
use PVE::Storage::Custom::Repl::Daemon qw(number printable);

our @EXPORT_OK = qw(space warn_of_cluster warn_of_disk);

# Return the total, the available and the used bytes, as sizes of disks and not of their replicas.
# The total is what may be promised, the used bytes are promised, and the available ones are free.
sub space ($cluster, $replicas, @disks) {
    my $promised = sum0 map { $_->{size_bytes} } @disks;
    my @usable = grep { $_->{state} eq 'active' || $_->{state} eq 'drained' } $cluster->{nodes}->@*;
    my $unpromised = per_disk($replicas, map { number($_->{room_bytes}) } @usable);
    my $available = per_disk($replicas, map { available_on($_) } @usable);
    return ($promised + $unpromised, $available, $promised);
}

# Only a node that over-commits can promise more than it has. Its guests depend on what it has.
sub available_on ($node) {
    my $overcommits = ($node->{overcommit} // 1) > 1 && defined $node->{free_bytes};
    return number($overcommits ? $node->{free_bytes} : $node->{room_bytes});
}

# Return how many bytes of disks fit onto nodes with these amounts of space.
sub per_disk ($replicas, @amounts) {
    my @free = sort { $b <=> $a } @amounts;

    # However much space the largest nodes have, the others must hold the remaining replicas.
    return min map { int(sum0(@free[$_ .. $#free]) / ($replicas - $_)) } 0 .. $replicas - 1;
}

# Print what `replctl list` finds wrong. pvestatd asks every 10 s, so repeat only after a change.
sub warn_of_cluster ($cluster, $storeid) {
    state %last_summary;
    my @problems = grep { $_->{level} ne 'ok' } ($cluster->{messages} // [])->@*;

    # The sentences have durations and percentages, which change all the time.
    my $summary = join ';', map { "$_->{level} @{ $_->{machines} } @{ $_->{volumes} }" } @problems;
    return if $summary eq ($last_summary{$storeid} // '');
    $last_summary{$storeid} = $summary;
    warn "repl: storage $storeid is healthy again.\n" if !@problems;
    for my $problem (@problems) {
        my $sentence = $problem->{sentence};
        $sentence = "etcd cannot be read: $sentence" if $sentence eq $cluster->{stale};
        my $text = "storage $storeid is $problem->{level}: " . ($sentence =~ s/\.?\z/./r);
        warn printable("repl: $text Next: " . ($problem->{next} || 'replctl list')), "\n";
    }
    return;
}

# Have the task end with a warning, which the web interface shows, if the disk lacks a replica.
sub warn_of_disk ($disk) {
    return if $disk->{level} eq 'ok' || $disk->{in_sync};
    my $text = "$disk->{volid} is $disk->{level}: $disk->{why}. Next: replctl list $disk->{name}";
    PVE::RESTEnvironment::log_warn(printable("repl: $text"));
    return;
}

1;
