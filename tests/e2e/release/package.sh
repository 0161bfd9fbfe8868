#!/usr/bin/env bash
# Runs the README's "Install a package" commands as a sudo user on a new Debian machine, and checks that the
# example application responds within a minute. Requires root.
#
#   KONTIKI=target/dist/kontiki package.sh
#
# The Debian package must be next to the binary. The machine is offline and already has its dependencies.
. "$(dirname "$0")/../machines/common.sh"

commands=$(awk '/^#/ { section = /Install a package/ } /^```/ { code = !code; next } section && code' "$here/../../../README.md")

begin 600
"$machine" start s1 192.168.50.11
on s1 "cp /host${KONTIKI%/*}/kontiki_*.deb ~operator"

started=$SECONDS
output=$(as_operator s1 "$commands" </dev/null) || fail "a command failed: $output"
elapsed=$((SECONDS - started))
[[ ${output##*successfully rolled out} = *[Hh]ello* ]] || fail "the application did not respond: $output"
((elapsed < 60)) || fail "the commands took $elapsed s"

on s1 'kontiki uninstall --delete-cluster && apt-get purge --yes kontiki'
expect "remaining binaries" '' on s1 'type -aP kontiki kontiki-store || true'
say "passed: the application responded after $elapsed s"
