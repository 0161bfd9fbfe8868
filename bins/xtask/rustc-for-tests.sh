#!/bin/bash
# Cargo's `rustc-wrapper` in this repository. Compiles the test binaries of the quick profile without
# optimization, which a profile cannot express.
#
# Unit tests compile the whole crate a second time, and optimizing it takes longer than running them. The
# libraries and binaries that tests use stay optimized, as does everything in the release profiles (level 3).
case " $* " in *" --test "*) ;; *) exec "$@" ;; esac
# Each test is a process, and a position-dependent executable starts faster because it needs fewer relocations.
[[ $OSTYPE != linux* ]] || set -- "$@" -C link-arg=-no-pie
exec "${@/#opt-level=[12s]/opt-level=0}"
