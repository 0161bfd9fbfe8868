#!/bin/sh
# Usage, as root and with chromium, Node and kubectl: run.sh KONTIKI WORKDIR [SHOTS]
#
# Starts three servers and two nodes in a network namespace of their own, and lets a browser go through story.mjs.
# WORKDIR is emptied; after a failure it holds the logs and a picture of each open page. SHOTS gets a picture of every view.
set -eu
usage="usage: run.sh KONTIKI WORKDIR [SHOTS]"
kontiki=$(realpath "${1:?$usage}") work=$(realpath -m "${2:?$usage}") shots=${3:+$(realpath -m "$3")}
here=$(realpath "$(dirname "$0")")
export PATH="$PATH:/usr/sbin${KONTIKI_PEERS:+:$KONTIKI_PEERS}"

down() { [ ! -e "$work/cluster/cluster.json" ] || "$kontiki" down --data-dir "$work/cluster" "$@" >/dev/null; }
finish() {
	status=$?
	trap '' INT TERM HUP
	[ $status = 0 ] || [ -z "${story:-}" ] || kill "$story" 2>/dev/null || true
	if [ $status != 0 ]; then
		for log in "$work"/cluster/*/*/log; do cp "$log" "$work/$(basename "$(dirname "$log")").log" 2>/dev/null || true; done
		echo "logs and pictures are in $work" >&2
	fi
	down --delete-data || status=1
	exit $status
}

if [ -z "${IS_ISOLATED:-}" ]; then
	if [ -n "$(ls -A "$work" 2>/dev/null)" ] && [ ! -e "$work/.story" ]; then
		echo "$work is not empty, and not from an earlier run" >&2
		exit 2
	fi
	# A run that was killed has left its cluster.
	down --delete-data
	rm -rf "$work"
	mkdir -p "$work" ${shots:+"$shots"}
	touch "$work/.story"
	# This also installs Playwright. `make` has embedded the pages; a binary that Cargo built alone serves them from a directory.
	"$here/../../../control-plane/console/web/build.sh" "$work/pages"
	[ -n "${KONTIKI_CONSOLE_FILES:-}" ] || export KONTIKI_CONSOLE_DIR="$work/pages"
	IS_ISOLATED=1 exec unshare --net "$0" "$@"
fi

trap finish EXIT
trap 'exit 1' INT TERM HUP
ip link set lo up
"$kontiki" image build-hello --name docker.io/library/kontiki-hello:1 --version 1 "$work/hello.tar" >/dev/null
"$kontiki" up --quiet --data-dir "$work/cluster" --servers 3 --agents 2 --image "$work/hello.tar"

# In the background, so that a signal is handled at once.
KONTIKI=$kontiki WORKDIR=$work SHOTS=$shots node "$here/story.mjs" &
story=$!
wait $story
