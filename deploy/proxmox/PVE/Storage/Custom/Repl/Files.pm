# The plugin's own files: the tasks' links to devices, and the records of its snapshots.
package PVE::Storage::Custom::Repl::Files;

use 5.036;

use Exporter qw(import);
use Fcntl qw(LOCK_EX);
use File::Basename qw(basename dirname);

use PVE::Storage::Custom::Repl::Daemon qw(checked fail number);

our @EXPORT_OK = qw(
    guarded_task_link random_hex record_snapshot record_undos recorded_snapshot recorded_undos
    replace_link targets_of_tasks task_link with_lock_of
);

# It is in Proxmox's cluster filesystem, because the next task may run on another node.
our $RECORDS_FOLDER = '/etc/pve/priv/repl';

sub unusable ($path) {
    return fail('ATTACH_IMPOSSIBLE', "Cannot use $path.", "$!", 'ls -ld ' . dirname($path));
}

# Run a step while no other task on this node runs one for a link in the same place.
sub with_lock_of ($link, $step) {
    mkdir dirname($link);
    open(my $lock, '>', "$link\@lock") or unusable($link);
    flock($lock, LOCK_EX) or unusable($link);
    my $result = $step->();
    close $lock;
    return $result;
}

# A reader finds either the old target or the new one. The caller must have the link's lock.
sub replace_link ($link, $target) {
    my $new = "$link\@new";
    unlink $new;
    symlink($target, $new) or unusable($link);
    rename($new, $link) or unusable($link);
    return;
}

# Return the place beside a link where this process has its own.
sub task_link ($link) {
    return "$link\@" . (task_id($$) or unusable("/proc/$$/stat"));
}

# Like `task_link`, but if that link is missing, no file can take its place after this process ends.
sub guarded_task_link ($link) {
    my $own = task_link($link);
    return -l $own ? $own : '/proc/' . number($$) . "/root$own";
}

# Return the targets of the running processes' own links, and remove those of the ended ones.
sub targets_of_tasks ($link) {
    my $name = basename($link);
    opendir(my $folder, dirname($link)) or unusable($link);
    my @targets;
    for my $entry (readdir $folder) {
        my ($id, $pid) = $entry =~ /\A\Q$name\E@(([0-9]+)-[0-9]+)\z/ or next;
        my $path = "$link\@$id";
        task_id($pid) eq $id ? push @targets, readlink $path : unlink $path;
    }
    return @targets;
}

# Return a process's id and its start time, because ids are reused. Return '' if it has ended.
sub task_id ($pid) {
    open(my $file, '<', "/proc/$pid/stat") or return '';
    my $text = do { local $/ = undef; readline $file };
    close $file;
    my ($start_ticks) = ($text // '') =~ /\A.*\) (?:\S+ ){19}([0-9]+) /s or return '';
    return checked("$pid-$start_ticks", qr/[0-9]+-[0-9]+/, 'process id');
}

# Return the ids of the snapshots that the plugin's rollbacks have taken of a volume.
sub recorded_undos ($volume) {
    return map { /\A([0-9a-f]{16})$/ } lines_of("$RECORDS_FOLDER/$volume.undo");
}

# A snapshot that is not recorded only stays, so a failure is no error.
sub record_undos ($volume, @ids) {
    my $path = "$RECORDS_FOLDER/$volume.undo";
    return if write_lines($path, @ids);
    warn "repl: the snapshots before-rollback-... of $volume will stay. Cannot write $path: $!\n";
    return;
}

# Return the id of the snapshot that the plugin has taken under this name, and Proxmox's time of it.
sub recorded_snapshot ($volid, $name) {
    my @id_and_time = map { /\A([0-9a-f]+) ([0-9]+)\n\z/ } lines_of(snapshot_path($volid, $name));
    return @id_and_time if @id_and_time;
    return map { /\A\Q$name\E ([0-9a-f]+) ([0-9]+)\n\z/ } lines_of(former_path($volid));
}

# Record those two, or without them forget the name.
sub record_snapshot ($volid, $name, @id_and_time) {
    return if !@id_and_time && !recorded_snapshot($volid, $name);
    my $path = snapshot_path($volid, $name);
    my $is_done = @id_and_time ? write_lines($path, "@id_and_time") : remove_file($path);
    return if $is_done && forget_former_line($volid, $name);
    warn "repl: the snapshot $name of $volid is not recorded. Cannot write $path: $!\n";
    return;
}

# Each snapshot has its own file, because the guests that share a disk have no lock in common.
# A volume can be renamed, but Proxmox renames no disk that has snapshots.
sub snapshot_path ($volid, $name) {
    my $disk = $volid =~ s/:/./r;
    return "$RECORDS_FOLDER/$disk\@$name.snapshot";
}

# In the former format, one file has a line for each snapshot of the disk.
sub former_path ($volid) {
    my $disk = $volid =~ s/:/./r;
    return "$RECORDS_FOLDER/$disk.snapshots";
}

# Return whether that file now lacks the name.
sub forget_former_line ($volid, $name) {
    my $path = former_path($volid);
    my @lines = map { /\A(.+)\n\z/ } lines_of($path);
    my @kept = grep { !/\A\Q$name\E / } @lines;
    return 1 if @kept == @lines;
    return @kept ? write_lines($path, @kept) : remove_file($path);
}

sub remove_file ($path) {
    return unlink($path) || !-e $path;
}

sub lines_of ($path) {
    open(my $file, '<', $path) or return;
    my @lines = readline $file;
    close $file;
    return @lines;
}

# Return whether the record was written. A failed or killed task must leave the former lines.
sub write_lines ($path, @lines) {
    mkdir $RECORDS_FOLDER;
    my $new = "$path.new";
    open(my $file, '>', $new) or return 0;
    print {$file} map { "$_\n" } @lines;
    close $file or return 0;
    return rename $new, $path;
}

# Return 16 digits. With `rand`, the tasks that one daemon forks could all draw the same.
sub random_hex () {
    open(my $source, '<:raw', '/dev/urandom') or unusable('/dev/urandom');
    sysread($source, my $bytes, 8) or unusable('/dev/urandom');
    close $source;
    return checked(unpack('H*', $bytes), qr/[0-9a-f]{16}/, 'random number');
}

1;
