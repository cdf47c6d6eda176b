# Proxmox's stream format `raw+size`, to and from a block device.
#
# A stream has the size in eight bytes, little-endian, and then the data.
package PVE::Storage::Custom::Repl::Stream;

use 5.036;

use Exporter qw(import);
use Fcntl qw(O_RDONLY O_WRONLY SEEK_END SEEK_SET);
use IO::Handle;
use List::Util qw(min);

our @EXPORT_OK = qw(device_bytes read_size receive_device send_device);

my $COPY_BYTES = 1 << 18;

sub send_device ($path, $stream) {
    my $left_bytes = device_bytes($path);
    sysopen(my $device, $path, O_RDONLY) or die "repl: cannot open $path: $!\n";
    write_all($stream, pack 'Q<', $left_bytes);
    while ($left_bytes > 0) {
        my $data = read_exactly($device, min($left_bytes, $COPY_BYTES));
        write_all($stream, $data);
        $left_bytes -= length $data;
    }
    close $device;
    return;
}

sub read_size ($stream) {
    return unpack 'Q<', read_exactly($stream, 8);
}

# Write the rest of a stream to a device that is all zeroes. Skipping zeroes keeps it sparse.
sub receive_device ($stream, $path, $size_bytes) {
    sysopen(my $device, $path, O_WRONLY) or die "repl: cannot open $path: $!\n";
    for (my $offset = 0; $offset < $size_bytes; $offset += $COPY_BYTES) {
        my $data = read_exactly($stream, min($size_bytes - $offset, $COPY_BYTES));
        next if $data eq "\0" x length $data;
        sysseek($device, $offset, SEEK_SET) or die "repl: cannot seek in $path: $!\n";
        write_all($device, $data);
    }
    die "repl: the stream is longer than its header says\n" if sysread($stream, my $more, 1);
    $device->sync() or die "repl: cannot write to $path: $!\n";
    close $device or die "repl: cannot write to $path: $!\n";
    return;
}

sub read_exactly ($handle, $size_bytes) {
    my $data = '';
    while (length $data < $size_bytes) {
        my $count = sysread($handle, $data, $size_bytes - length $data, length $data);
        next if !defined $count && $!{EINTR};
        die "repl: cannot read the disk's data: $!\n" if !defined $count;
        die "repl: the disk's data ends early\n" if !$count;
    }
    return $data;
}

sub write_all ($handle, $data) {
    my $offset = 0;
    while ($offset < length $data) {
        my $count = syswrite($handle, $data, length($data) - $offset, $offset);
        die "repl: cannot write the disk's data: $!\n" if !defined $count && !$!{EINTR};
        $offset += $count // 0;
    }
    return;
}

sub device_bytes ($path) {
    sysopen(my $device, $path, O_RDONLY) or die "repl: cannot open $path: $!\n";
    my $size = sysseek($device, 0, SEEK_END) or die "repl: cannot seek in $path: $!\n";
    close $device;
    return $size + 0;
}

1;
