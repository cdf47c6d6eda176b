# A stand-in for the function with which a task ends in the state "WARNINGS".
package PVE::RESTEnvironment;

use 5.036;

our @WARNINGS;

sub log_warn ($message) {
    push @WARNINGS, $message;
    return;
}

1;
