#!/bin/bash
# Cargo's RUSTC_WRAPPER while `cargo xtask verify` builds tests: compiles test binaries without optimisation, which no profile can say.
#
# The unit tests of a crate compile all of it a second time, and optimising that takes longer than running them. The libraries and binaries that tests
# use stay optimised.
case " $* " in *" --test "*) ;; *) exec "$@" ;; esac
exec "${@/#opt-level=[123s]/opt-level=0}"
