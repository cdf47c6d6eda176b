# A stand-in for the module from which the plugin learns its node's name.
package PVE::INotify;

use 5.036;

our $NODE;

sub nodename () {
    return $NODE;
}

1;
