# Calls one method of the plugin. The request comes as JSON on stdin, so all of it is tainted.
# The answer has the method's `results` or its `error`, and the seconds that each call has taken.
# `locked` has the requests that were posted under the storage's lock.
use 5.036;

use Cwd qw(realpath);
use JSON;
use POSIX qw(_exit);
use Scalar::Util qw(tainted);
use Time::HiRes qw(time);

use PVE::QemuServer::Helpers;
use PVE::RESTEnvironment;
use PVE::Storage::Custom::ReplPlugin;

sub PVE::Storage::config () {
    return { ids => { local => {}, nfs => { shared => 1 }, repl => { shared => 1 } } };
}

sub trusted ($text) {
    my ($clean) = $text =~ /\A(.*)\z/s;
    return $clean;
}

# Proxmox puts results into commands, which taint mode would refuse.
sub has_taint ($value) {
    return grep { has_taint($_) } $value->@* if ref $value eq 'ARRAY';
    return grep { has_taint($_) } values $value->%* if ref $value eq 'HASH';
    return tainted($value);
}

my $text = do { local $/ = undef; readline STDIN };

# A JSON parser may drop the taint, so each text gets it back from the request's.
my $taint = substr $text, 0, 0;

sub as_argument ($value) {
    if (ref $value eq 'HASH' && $value->{stream}) {
        open(my $stream, trusted($value->{mode}), trusted($value->{stream})) or die "$!\n";
        return $stream;
    }
    return { map { $_ => as_argument($value->{$_}) } keys $value->%* } if ref $value eq 'HASH';
    return [map { as_argument($_) } $value->@*] if ref $value eq 'ARRAY';
    return defined $value ? $value . $taint : undef;
}

my $request = decode_json(trusted($text));
$PVE::INotify::NODE = $request->{node};
$PVE::RESTEnvironment::PROCESS = $request->{process};
$PVE::Storage::Plugin::LOCK_PATH = $request->{lock_path};
$PVE::Storage::Custom::Repl::Files::RECORDS_FOLDER = $request->{records_folder};
$PVE::Cluster::HAS_QUORUM = $request->{has_quorum};
%PVE::Cluster::GUESTS = $request->{guests}->%*;
$PVE::Storage::Custom::Repl::Daemon::PROGRAM_PATH = $request->{path};
$PVE::Storage::Custom::Repl::Daemon::HOST_PID = $request->{host_pid};
if (my $version = $request->{api_version}) {
    no warnings 'once';
    *PVE::Storage::APIVER = sub () { $version };
}

sub PVE::Storage::volume_size_info ($, $volid, $) {
    return $request->{volume_bytes}{$volid} // die "cannot query $volid\n";
}

# Proxmox has checked the storage's name, and so it is not tainted.
sub as_arguments (@values) {
    return map { ($_ // '') eq $request->{storage} ? $_ : as_argument($_) } @values;
}

my @arguments = as_arguments($request->{arguments}->@*);

# This is what a task does when a user stops it.
local $SIG{INT} = sub { die "interrupted by signal\n" };
my @locked;
{
    no warnings 'redefine';
    my $post = \&PVE::Storage::Custom::Repl::Daemon::post;
    *PVE::Storage::Custom::Repl::Daemon::post = sub ($daemon, $route, %arguments) {
        kill 'INT', $$ if $arguments{only_wait} && $request->{aborts_wait};
        push @locked, { route => $route, %arguments } if $PVE::Storage::Plugin::IS_LOCKED;
        pause_before($route);
        my $result = $post->($daemon, $route, %arguments);
        kill 'ALRM', $$ if $route eq $request->{times_out_after};
        return $result;
    };
    my $run = \&PVE::Storage::Custom::Repl::Daemon::run;
    *PVE::Storage::Custom::Repl::Daemon::run = sub ($daemon, $command, @words) {
        pause_before($words[0]);
        return $run->($daemon, $command, @words);
    };
}

sub pause_before ($action) {
    return if $action !~ /\Q$request->{pauses_before}\E\z/;
    my $fifo = shift $request->{pauses_at}->@* or return;
    my $guests = take_step($fifo) or return;
    %PVE::Cluster::GUESTS = decode_json(trusted($guests))->%*;
    return;
}

# PVE::Storage calls these methods under the storage's lock, which it takes through the plugin.
my %needs_lock = map { $_ => 1 } qw(alloc_image clone_image create_base free_image rename_volume);

# qemu-server compares this path with the drives that were configured by hand.
sub is_volume_in_use () {
    return scalar PVE::Storage::Custom::ReplPlugin->path(@arguments);
}

sub PVE::VZDump::LXC::archive ($action) {
    return PVE::LXC::mountpoint_mount($action);
}

sub PVE::CLI::pvesm::run ($action) {
    return $action->();
}

sub PVE::LXC::mountpoint_mount ($action) {
    return $action->();
}

sub PVE::QemuServer::vm_start_nolock ($action) {
    return $action->();
}

# It is lexical in qemu-server too, and so its name has no package.
my sub create_disks ($action) {
    return $action->();
}

my %callers = (
    import => \&create_disks,
    lxc => \&PVE::LXC::mountpoint_mount,
    pvesm => \&PVE::CLI::pvesm::run,
    start => \&PVE::QemuServer::vm_start_nolock,
    vzdump => \&PVE::VZDump::LXC::archive,
);

# pve-container mounts a disk in these steps. The stand-in for `mount` waits at a FIFO.
sub PVE::LXC::__mountpoint_mount ($storeid, $scfg, $volname, $snapname, $fifo) {
    my $plugin = 'PVE::Storage::Custom::ReplPlugin';
    my $path = $plugin->map_volume($storeid, $scfg, $volname, $snapname);
    my ($vtype) = $plugin->parse_volname($volname);
    die "the disk has the type $vtype\n" if $vtype ne 'images';
    $path = trusted(realpath($path));
    take_step($fifo);
    return $path;
}

sub call ($method) {
    return is_volume_in_use() if $method eq 'is_volume_in_use';
    my $plugin = 'PVE::Storage::Custom::ReplPlugin';
    my $function = $method eq 'mount' && \&PVE::LXC::__mountpoint_mount;
    my $action = sub { $function ? $function->(@arguments) : $plugin->$method(@arguments) };
    return $callers{ $request->{caller} }->($action) if $request->{caller};
    return $action->() if !$needs_lock{$method};
    return $plugin->cluster_lock_storage($request->{storage}, 1, undef, $action);
}

sub path_of_disk () {
    my @order = $request->{method} eq 'volume_has_feature' ? (0, 3, 2, 4) : (1, 2, 0, 3);
    my ($path) = PVE::Storage::Custom::ReplPlugin->path(@arguments[@order]);
    return $path;
}

# A task's link to a template ends with the task, and a test reads later. So follow that link.
sub lasting ($path) {
    return $path if $path !~ m{/proxmox/[^/]+\z};
    return trusted(readlink($path) // $path);
}

sub call_in_another_task ($method) {
    splice @arguments, 3 if !$request->{overtakes_snapshot};
    my $pid = fork // die "$!\n";
    _exit(eval { call($method); 1 } ? 0 : 1) if !$pid;
    waitpid $pid, 0;
    die "the other task has failed\n" if $?;
    return;
}

# Proxmox keeps the storage's configuration until the function that has read it returns.
my @kept_arguments;

# A step is a method with its arguments, "return", or a FIFO whose end the task waits for.
sub take_step ($step) {
    if ($step eq 'return') {
        @arguments = ();
        @kept_arguments = ();
        return;
    }
    if (!ref $step) {
        open(my $fifo, '<', $step) or die "$!\n";
        return readline $fifo;
    }
    my ($method, @values) = $step->@*;
    push @kept_arguments, @arguments;
    @arguments = as_arguments(@values);
    return call($method);
}

my $method = $request->{method};
my (@results, @seconds);
my $has_succeeded = eval {
    my $early_path = $request->{asks_path_first} ? path_of_disk() : undef;
    for (1 .. $request->{repetitions}) {
        my $began_s = time;
        @results = call($method);
        push @seconds, time - $began_s;
    }
    {
        # Proxmox copies in a block that has its own handler.
        local $SIG{INT} = sub { die "interrupted by signal\n" };
        take_step($_) for $request->{then}->@*;
    }
    if ($request->{frees_result}) {
        splice @arguments, 2, @arguments - 2, $results[0];
        call('free_image');
    }
    if ($request->{returns_path}) {
        @results = (lasting($early_path // path_of_disk()));
    }
    if ($request->{overtaken_by}) {
        @results = (trusted(realpath($results[0])));
        call_in_another_task($request->{overtaken_by});
    }
    1;
};
die "$method has returned tainted data\n" if has_taint(\@results);
my %answer = $has_succeeded ? (results => \@results) : (error => $@);
$answer{seconds} = \@seconds;
$answer{arguments} = [grep { ref eq 'HASH' } @arguments];
$answer{locked} = \@locked;
$answer{lock_wait_s} = $PVE::Storage::Plugin::LOCK_WAIT_S;
$answer{task_warnings} = \@PVE::RESTEnvironment::WARNINGS;
print encode_json(\%answer);

# A worker ends like this, and so runs no destructor.
STDOUT->flush();
_exit(0);
