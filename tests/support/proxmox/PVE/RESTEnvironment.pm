# A stand-in for the kind of the process, and for the end of a task in the state "WARNINGS".
package PVE::RESTEnvironment;

use 5.036;

our @WARNINGS;
# A `worker`, a command (`cli`), or pvedaemon itself (`priv`).
our $PROCESS;

sub is_worker ($) {
    return $PROCESS eq 'worker';
}

sub get ($) {
    return { type => $PROCESS eq 'cli' ? 'cli' : 'priv' };
}

sub log_warn ($message) {
    push @WARNINGS, $message;
    return;
}

1;
