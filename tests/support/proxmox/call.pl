# Calls one method of the plugin. The request comes as JSON on stdin, so all of it is tainted.
# The answer has the method's `results` or its `error`, and the seconds that each call has taken.
use 5.036;

use JSON;
use Scalar::Util qw(tainted);
use Time::HiRes qw(time);

use PVE::Storage::Custom::ReplPlugin;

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
$PVE::Cluster::HAS_QUORUM = $request->{has_quorum};
%PVE::Cluster::GUESTS = $request->{guests}->%*;
$PVE::Storage::Custom::Repl::Daemon::PROGRAM_PATH = $request->{path};
if (my $version = $request->{api_version}) {
    no warnings 'once';
    *PVE::Storage::APIVER = sub () { $version };
}

# Proxmox has checked the storage's name, and so it is not tainted.
my @arguments = map { ($_ // '') eq $request->{storage} ? $_ : as_argument($_) }
    $request->{arguments}->@*;

# This is how Proxmox aborts a method that has had the storage's lock for too long.
local $SIG{ALRM} = sub { die "the lock has timed out\n" };
my $post = \&PVE::Storage::Custom::Repl::Daemon::post;
if ($request->{aborts_wait}) {
    no warnings 'redefine';
    *PVE::Storage::Custom::Repl::Daemon::post = sub ($daemon, $route, %arguments) {
        kill 'ALRM', $$ if $arguments{only_wait};
        return $post->($daemon, $route, %arguments);
    };
}

my $method = $request->{method};
my (@results, @seconds);
my $has_succeeded = eval {
    for (1 .. $request->{repetitions}) {
        my $began_s = time;
        @results = PVE::Storage::Custom::ReplPlugin->$method(@arguments);
        push @seconds, time - $began_s;
    }
    1;
};
die "$method has returned tainted data\n" if has_taint(\@results);
my %answer = $has_succeeded ? (results => \@results) : (error => $@);
print encode_json({ %answer, seconds => \@seconds, arguments => [grep { ref eq 'HASH' } @arguments] });
