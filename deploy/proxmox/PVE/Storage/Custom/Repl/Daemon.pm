# The way from the Proxmox plugin to this node's repld: its control socket, and replctl for devices.
#
# Proxmox expects an error to be text. So every failure here is one line that ends with its code,
# such as "[VOLUME_HELD]", and `unless_code` and `patiently` go by that code. A line without a code
# comes from Proxmox's own alarm or from a signal, and always passes.
package PVE::Storage::Custom::Repl::Daemon;

use 5.036;

use Exporter qw(import);
use Fcntl qw(O_RDONLY);
use File::Basename qw(dirname);
use IO::Select;
use IO::Socket::UNIX;
use JSON qw(decode_json encode_json);
use List::Util qw(any);
use Socket qw(MSG_NOSIGNAL SOCK_STREAM);
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime sleep);

our @EXPORT_OK = qw(
    checked fail has_code is_interruption number open_device patiently printable refuse_old_daemon
    unless_code
);

# Where the Debian package and pip install replctl.
our $PROGRAM_PATH = '/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin';
# A process that has the host's mount namespace.
our $HOST_PID = 1;

# pvestatd asks every storage in turn, so a daemon that hangs must not keep it for long.
my $QUERY_TIMEOUT_S = 5;
# The daemon ends each command sooner by itself. A snapshot takes the longest.
my $COMMAND_TIMEOUT_S = 400;
my $KEEP_TIMEOUT_S = 30;
my $SWITCH_WAIT_S = 5;
my $RETRY_PAUSE_S = 0.2;
my $READ_BYTES = 1 << 16;

# Die with an error in the form of the daemon's.
sub fail ($code, $what, $why = '', $next = '') {
    my $text = "repl: $what";
    $text .= " Why: $why." if $why;
    $text .= " Next: $next" if $next;
    die printable($text) . " [$code]\n";
}

# Return the text as one line of ASCII.
sub printable ($text) {
    return $text =~ s/[^[:print:]]+/ /gar;
}

sub unreachable ($what, $why = '') {
    return fail('DAEMON_UNREACHABLE', $what, $why, 'systemctl status repld');
}

sub refuse_old_daemon () {
    my $next = 'upgrade the package, then:  systemctl restart repld';
    return fail('DAEMON_TOO_OLD', 'The running repld is older than the plugin.', '', $next);
}

sub has_code ($error, $codes) {
    my ($code) = $error =~ /\[([A-Z_]+)\]\n\z/ or return 0;
    return any { $_ eq $code } $codes->@*;
}

sub is_interruption ($error) {
    return $error !~ /\[[A-Z_]+\]\n\z/;
}

# Return the result of `$action`, or nothing if it fails with one of these codes.
sub unless_code ($codes, $action) {
    my $result;
    return $result if eval { $result = $action->(); 1 };
    return if has_code($@, $codes);
    die $@;
}

# Return the result of `$action`. Repeat it for up to `$limit_s` while it fails with these codes.
sub patiently ($limit_s, $codes, $action) {
    my $deadline_s = now_s() + $limit_s;
    my $result;
    while (!eval { $result = $action->(); 1 }) {
        die $@ if !has_code($@, $codes) || now_s() > $deadline_s;
        sleep $RETRY_PAUSE_S;
    }
    return $result;
}

# Return `$value` without its taint, or die unless all of it matches the pattern.
sub checked ($value, $pattern, $meaning) {
    my ($clean) = ($value // '') =~ /\A($pattern)\z/;
    return $clean // fail('USAGE', "'" . ($value // '') . "' is not a valid $meaning.");
}

sub number ($value) {
    return 0 + checked($value, qr/[0-9]{1,18}/, 'number');
}

sub now_s () {
    return clock_gettime(CLOCK_MONOTONIC);
}

sub new ($class, $socket_path) {
    return bless { socket_path => $socket_path, ids => {} }, $class;
}

# Return the path that the device of VOL or VOL@SNAPSHOT has while it is attached.
sub device_path ($self, $name) {
    return dirname($self->{socket_path}) . "/devices/$name";
}

# Return whether VOL or VOL@SNAPSHOT is attached. A killed monitor leaves only its record.
sub is_attached ($self, $name) {
    return 1 if -l $self->device_path($name);
    return text_of($self->records_path($name) . '/record.json') =~ /"phase": "attached"/ ? 1 : 0;
}

# Return whether a guest may have a device of the volume. One that waits for its last close, as
# after a SIGTERM to its monitor, is no longer attached, but still works.
sub has_device ($self, $volume) {
    my $record_path = $self->records_path($volume) . '/record.json';
    return -l $self->device_path($volume) || -e $record_path ? 1 : 0;
}

# Have an attached volume's device stay until its monitor detaches it. Proxmox's `umount -d` would
# free a loop device, whose number could pass to another disk before the monitor removes the link.
sub keep_device ($self, $volume) {
    my $path = $self->records_path($volume) . '/keep.sock';
    my $socket = IO::Socket::UNIX->new(Type => SOCK_STREAM, Peer => $path);
    return if $socket && read_all($socket, $KEEP_TIMEOUT_S, "The monitor of $volume") eq "kept\n";

    # An nbd device stays anyway, and a monitor of release 0.5 always keeps its device open.
    return if !$socket && -l $self->device_path($volume) && !-S $path;
    return fail('NOT_ATTACHED', "The device of $volume has just gone.", '', 'repeat the task');
}

# Return the open device. While it is open, it keeps its number.
sub open_device ($path) {
    sysopen(my $device, $path, O_RDONLY)
        or fail('NOT_ATTACHED', "Cannot open $path.", "$!", 'repeat the task');
    return $device;
}

# Return '' for a file that cannot be read.
sub text_of ($path) {
    open(my $file, '<', $path) or return '';
    my $text = do { local $/ = undef; readline $file };
    close $file;
    return $text // '';
}

sub records_path ($self, $name) {
    return dirname($self->{socket_path}) . "/attached/$name";
}

# Return a path of that device which leads through a folder that exists only with it. Without a
# device, `cp` or `dd` would create a file at `device_path`, which the next attachment deletes.
sub guarded_path ($self, $name) {
    my $folder = $self->records_path($name);
    my $guard = "$folder/linked";

    # A monitor of release 0.5 outlives the upgrade, and has no such folder.
    my $is_old = !-d $guard && -l $self->device_path($name) && has_monitor($folder);
    return $is_old ? "$folder/../../devices/$name" : "$guard/../../../devices/$name";
}

sub has_monitor ($folder) {
    my ($pid) = text_of("$folder/guardian.pid") =~ /\A([0-9]+)/;
    return $pid && -e "/proc/$pid/exe";
}

# Return the plugin's own place for VOL or VOL@SNAPSHOT, beside which the tasks have their links.
# For a template, it is a link to the device of the latest activation.
sub link_path ($self, $name) {
    return dirname($self->{socket_path}) . "/proxmox/$name";
}

sub get ($self, $route, $timeout_s = undef) {
    my $binding = $self->binding_of($route);
    my $result = $self->request("GET /v1/$route", $binding, '', $timeout_s || $QUERY_TIMEOUT_S);
    $self->note_ids($result->{volumes}->@*) if $route eq 'cluster/owned' && !$result->{stale};
    return $result;
}

# While a task is suspended or waits, the name that it has found can pass to another volume.
sub note_ids ($self, @volumes) {
    my %ids_by_name;
    push $ids_by_name{ $_->{name} }->@*, $_->{id} for @volumes;
    for my $name (grep { $ids_by_name{$_}->@* == 1 } keys %ids_by_name) {
        $self->{ids}{$name} //= $ids_by_name{$name}[0];
    }
    return;
}

# Return the header with which a request reaches only the volume that first had its name, or ''.
# A creation is about its source.
sub binding_of ($self, $route, $source = undef) {
    my ($name) = $source ? $source =~ /\A([^@]+)/ : $route =~ m{\Avolumes/([^/]+)/};
    return '' if !$name;
    my $id = $self->{ids}{$name} or return '';
    my $names_snapshot = $source || $route =~ m{/snapshot-(?:delete|rollback)\z};
    my $snapshot_id = $names_snapshot && $self->{snapshot_id} ? " $self->{snapshot_id}" : '';
    return "Repl-Volume: $name entry_id $id$snapshot_id\r\n";
}

# Have a creation, a rollback or a deletion use only the snapshot with this id, or any for ''.
sub note_snapshot_id ($self, $id) {
    $self->{snapshot_id} = $id;
    return;
}

# Die if the device of VOL@SNAPSHOT has another snapshot. `replctl` may have asked another replica.
sub require_same_snapshot ($self, $name, $id) {
    my $text = text_of($self->records_path($name) . '/record.json');
    my ($attached_id) = $text =~ /"snapshot_id": "([0-9a-f]+)"/;
    return if ($attached_id // $id) eq $id;
    return fail('NOT_ATTACHED', "Another snapshot was attached as $name.", '', 'repeat the task');
}

# Die if the name has passed to another volume. `replctl` goes by the name alone.
sub require_same_volume ($self, $name) {
    my $id = $self->get("volumes/$name")->{entry_id};
    return if !$id || $id eq ($self->{ids}{$name} // $id);
    my $why = 'another volume has that name now';
    return fail('NO_SUCH_VOLUME', "$name was deleted meanwhile.", $why, 'repeat the task');
}

# The primary follows a guest soon after its start, so any command can meet a switch.
sub post ($self, $route, %arguments) {
    my $body = encode_json(\%arguments);
    my $binding = $self->binding_of($route, $arguments{source});
    my $request = sub { $self->request("POST /v1/$route", $binding, $body, $COMMAND_TIMEOUT_S) };
    return patiently($SWITCH_WAIT_S, ['NOT_PRIMARY'], $request);
}

sub request ($self, $line, $binding, $body, $timeout_s) {
    my $path = $self->{socket_path};
    my $socket = IO::Socket::UNIX->new(Type => SOCK_STREAM, Peer => $path, Timeout => $timeout_s)
        or unreachable("No repld responds on $path.", "$!");

    # With HTTP/1.0, the response ends when the daemon closes the connection.
    my $headers = $binding . 'Content-Length: ' . length($body) . "\r\n";
    my $request = "$line HTTP/1.0\r\n$headers\r\n$body";
    send($socket, $request, MSG_NOSIGNAL);
    my $response = read_all($socket, $timeout_s, "repld on $path");

    my ($status, $text) = $response =~ m{\AHTTP/1\.\d (\d+) .*?\r\n\r\n(.*)\z}s
        or unreachable("repld on $path closed the connection.");
    refuse_old_daemon() if $line eq 'GET /v1/cluster/owned' && $status == 404;
    return result_in($text, 'repld');
}

# The time limit does not use alarm(), because Proxmox's storage lock does.
sub read_all ($socket, $timeout_s, $peer) {
    my $deadline_s = now_s() + $timeout_s;
    my $select = IO::Select->new($socket);
    my $response = '';
    while ((my $left_s = $deadline_s - now_s()) > 0) {
        next if !$select->can_read($left_s);
        my $count = sysread($socket, $response, $READ_BYTES, length $response);
        next if !defined $count && $!{EINTR};
        return $response if !$count;
    }
    return unreachable("$peer sent no response for $timeout_s s.");
}

# Run replctl without a shell, and return its result. It has time limits of its own.
sub replctl ($self, @arguments) {
    return $self->run(['replctl'], @arguments);
}

# A container's backup or copy mounts its disks in a namespace of its own. A device's monitor that
# began there would keep that namespace, and so the mounts of a task that is killed.
sub replctl_on_host ($self, @arguments) {
    my $host = "/proc/$HOST_PID/ns/mnt";
    my $own = readlink '/proc/self/ns/mnt';
    my $is_on_host = (readlink($host) // $own) eq $own;
    my @prefix = $is_on_host ? () : ('nsenter', "--mount=$host", '--');
    return $self->run([@prefix, 'replctl'], @arguments);
}

sub run ($self, $command, @arguments) {
    local $ENV{PATH} = $PROGRAM_PATH;
    delete local @ENV{qw(IFS CDPATH ENV BASH_ENV TERM)};
    open(my $output, '-|', $command->@*, '--json', '--socket', $self->{socket_path}, @arguments)
        or fail('TOOL_MISSING', 'Cannot run replctl.', "$!", 'install the package repl');
    my $text = do { local $/ = undef; readline $output };
    close $output;
    return result_in($text, 'replctl');
}

# Return the JSON object in `$text`, or die with the error that it describes.
sub result_in ($text, $source) {
    unreachable("$source gave no complete result.") if ($text // '') !~ /\A\{.*\}\s*\z/s;
    my $result = decode_json($text);
    fail($result->{error}->@{qw(code what why next)}) if $result->{error};
    return $result;
}

1;
