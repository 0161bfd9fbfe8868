#!/bin/bash
# Cargo's RUSTC_WRAPPER for `cargo xtask verify`. Compiles test binaries without optimization, which a profile
# cannot express.
#
# Unit tests compile the whole crate a second time, and optimizing it takes longer than running them. The
# libraries and binaries that tests use stay optimized.
#
# Each test is a process, and a position-dependent executable starts faster because it needs fewer relocations.
case " $* " in *" --test "*) ;; *) exec "$@" ;; esac
exec "${@/#opt-level=[123s]/opt-level=0}" -C link-arg=-no-pie
