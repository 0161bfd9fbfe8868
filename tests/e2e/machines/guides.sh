#!/usr/bin/env bash
# Follows the README, the tutorials and the set-up guides on new machines, as a reader with sudo access would,
# and checks the results that they describe. Requires root.
#
#   KONTIKI=target/quick/kontiki [KEEP=1] tests/e2e/machines/guides.sh PAGE [SCENARIO...]
#
# guides/PAGE.sh has the scenarios of PAGE.md; see page.sh. They run in the order of the page, and share
# their machines.
# shellcheck disable=SC2034 # Variables are shared through `source`.
. "$(dirname "$0")/common.sh"
. "$here/page.sh"

repository=$(realpath "$here/../../..")
document=$repository/docs/${1:?name a page, such as quick-start}.md
[ "$1" != README ] || document=$repository/README.md
export MACHINES_PACKAGES=make,minisign,tini
virtual_ip=192.168.50.100

# PATTERN COMMAND...: asserts that the command succeeds, and that a line of its output matches.
shows() {
	local output
	output=$("${@:2}" 2>&1) || fail "$output"
	echo "$output"
	# Ignore the command itself, which `say` logs.
	grep -qE -- "$1" <(grep -v '^\[[0-9: ]* s\] ' <<<"$output") || fail "the output lacks \"$1\""
}

# PATTERN COMMAND...: prints the number of matching lines in the command's output.
count() { "${@:2}" | awk -v pattern="$1" '$0 ~ pattern { lines++ } END { print lines + 0 }'; }

# MACHINE ARGUMENT...: runs kubectl with the reader's environment.
k() { as_operator "$1" "kubectl --request-timeout 20s$(printf ' %q' "${@:2}")"; }

# NAME NUMBER: boots a machine without Kontiki at 192.168.50.NUMBER.
empty_machine() {
	"$machine" start "$1" "192.168.50.$2"
	# A local cluster's containers need a directory that is not on overlayfs.
	on "$1" 'cp -a /home /var/lib && mount --bind /var/lib/home /home'
}

# NAME NUMBER: boots a machine that has the binary.
new_machine() {
	empty_machine "$@"
	on "$1" 'ln -s /shared/kontiki /usr/bin'
}

# MACHINE: turns the home directory into a clone in which `make build` has finished.
give_clone() {
	on "$1" "cd ~operator; cp -r /host$repository/{Makefile,examples} .; mkdir -p target/{quick,peers/usr/bin}
		cp /shared/kontiki target/quick; cp /usr/local/bin/kubectl target/peers/usr/bin; chown -R operator .
		umount /usr/local/bin/kubectl; rm /usr/local/bin/kubectl"
}
already_built='make=make --assume-old=build'

# MACHINE: puts a release in the home directory, signed with $public_key. It contains launchers for the binary
# under test, because a development build cannot be packaged. release/package.sh tests a real package.
give_release() {
	local build=$MACHINES/shared/build
	if [ ! -d "$build" ]; then
		mkdir -p "$build/book"
		touch "$build"/{licenses,sbom.cdx.json}
		# This path also works on a machine, where MACHINES is unset.
		install /dev/stdin "$build/kontiki" <<<$'#!/bin/sh\nexec "$MACHINES/shared/kontiki" "$@"'
		cp "$build"/kontiki{,-store}
		"$repository/bins/xtask/package/completions.sh" "$build"
		minisign -G -W -s "$build/key" -p "$build/key.pub" >/dev/null
		public_key=$(tail -n 1 "$build/key.pub")
		"$repository/bins/xtask/package/pack.sh" "$build" "$MACHINES/shared/release" "$build/key"
	fi
	on "$1" 'cp /shared/release/* ~operator'
}

# shellcheck source=/dev/null
. "$here/guides/$1.sh"
begin 1800
# The original may be in a directory that only root can enter.
install "$KONTIKI" "$MACHINES/shared/kontiki"
scenarios=${*:2}
for scenario in ${scenarios:-$(read_page | awk 'NF > 1 { print $1 }' | uniq)}; do run_scenario; done
say "passed: $*"
