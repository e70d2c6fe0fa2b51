#!/usr/bin/env bash
# Cargo compiles the crates of the workspace through this script (docs/design/building.md).
#
# A unit test binary contains a second copy of its crate, and optimising that takes far longer than
# running its tests. A profile cannot give it another optimisation level than the library has.
# This needs Bash, because dash drops variables such as CARGO_BIN_EXE_leveret-sim.
case $CARGO_PKG_NAME in
# Their model checks and randomised tests take minutes unless they are optimised.
journal | journal-activation | queue-core) exec "$@" ;;
esac
case " $* " in
*" opt-level=z "*" --test "*) exec "$@" -C opt-level=0 ;;
*) exec "$@" ;;
esac
