#!/bin/bash
# Cargo's RUSTC_WRAPPER while `cargo xtask verify` builds tests: compiles test binaries without optimisation, which no profile can say.
#
# The unit tests of a crate compile all of it a second time, and optimising that takes longer than running them. The libraries and binaries that tests
# use stay optimised, and so do the tests that compute for seconds.
case " $* " in *" --test "*) ;; *) exec "$@" ;; esac
case $CARGO_PKG_NAME in simulation-tests) exec "$@" ;; esac
case $CARGO_CRATE_NAME in kontiki_raft | kontiki_store | check | simulator) exec "$@" ;; esac
exec "${@/#opt-level=[123s]/opt-level=0}"
