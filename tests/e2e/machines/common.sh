# Shared helpers for the tests in this directory: a group of machines that is removed when the script exits,
# running commands from the book, and polling. A script may redefine `on MACHINE COMMAND`, which runs a shell
# command there as root, and `machines`, which lists the running machines. It may define `describe` to print
# diagnostics on failure.
set -Eeuo pipefail
shopt -s inherit_errexit nullglob
here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
machine=$here/machine.sh
KONTIKI=$(realpath -e "${KONTIKI:?name the binary to test}")
kubectl=$(realpath -e "$(PATH=${KONTIKI_PEERS:-}:$PATH type -P kubectl)")
export KONTIKI_PEERS=${kubectl%/*}
# Timeout for each awaited condition, in seconds.
patience=${PATIENCE:-120}

on() { "$machine" run "$1" timeout $((4 * patience)) bash -euo pipefail -c "$2"; }
machines() { for name in "$MACHINES"/*/pid; do basename "${name%/pid}"; done; }
address() { cat "$MACHINES/$1/address"; }

say() { TZ=UTC printf '[%(%T)T %3d s] %s\n' -1 $SECONDS "$*" >&2; }

fail() {
	say "FAILED: $*"
	exit 1
}

# WHAT COMMAND...: repeats the command until it succeeds.
await() {
	local what=$1 began=$SECONDS output last=''
	shift
	until output=$("$@" 2>&1); do
		((SECONDS < began + patience)) || fail "timed out waiting until $what: $output"
		last=${output##*$'\n'}
		sleep 0.5
	done
	((SECONDS < began + 10)) || say "it took $((SECONDS - began)) s until $what${last:+; before: $last}"
}

# WHAT EXPECTED COMMAND...: asserts that the command prints EXPECTED.
expect() {
	local output
	output=$("${@:3}") || fail "$1: ${*:3} has failed"
	[ "$output" = "$2" ] || fail "$1: expected \"$2\", found \"$output\""
}

# PATTERN COMMAND...: succeeds if the command's output matches, regardless of its exit status.
prints() {
	local output
	output=$("${@:2}" 2>&1) || true
	echo "$output"
	grep -qE -- "$1" <<<"$output"
}

# Prints the commands in the book's shell blocks, one per line, without prompts and comments.
book_commands() {
	awk '/^ *```/ { inside = /```(sh|console)/; next } inside' "$here"/../../../docs/*.md |
		sed -E -e :a -e '/\\$/ { N; s/\\\n//; ba }' -e 's/^ *(\$ )?//; s/ +#.*//; s/ +/ /g'
}

# MACHINE COMMAND VALUE...: runs a command from the book as a non-root user. Each % matches one example word
# in the book and is replaced with the next value. If the book lacks the command, the script continues and
# fails at the end.
book() {
	local name=$1 template=$2 command
	shift 2
	grep -xE -- "${template//%/[^ ]+}" <(book_commands) >/dev/null || echo "$template" >>"$MACHINES/not-in-book"
	# shellcheck disable=SC2059
	printf -v command "${template//%/%s}" "$@"
	as_operator "$name" "$command"
}

# MACHINE COMMAND: logs a command and runs it as $user, who by default is not root. An `export` command
# applies to that user's later commands, as in a terminal.
as_operator() {
	local name=$1 command=$2 exports=/tmp/exports-${user:-operator}
	say "$name\$ $(sed -E 's/--token [^ ]+/--token .../' <<<"$command")"
	[[ $command != export\ * ]] || on "$name" "cat >>$exports" <<<"$command"
	on "$name" "cd ~operator && runuser -u ${user:-operator} -- env BASH_ENV=$exports bash -euo pipefail -c $(printf %q "$command")"
}

# Prints the public release signing key, generating the key pair if necessary.
upgrade_key() {
	[ -e "$MACHINES/shared/release.key" ] || "$KONTIKI" release keygen "$MACHINES/shared/release.key" >/dev/null
	tail -n 1 "$MACHINES/shared/release.key.pub"
}

# FILE: signs a binary in /shared.
sign() { "$KONTIKI" release sign "$MACHINES$1" --secret-key "$MACHINES/shared/release.key" >&2; }

# MACHINE [KEY]: replaces the machine's upgrade key. Unlike `install`, this does not restart the service.
pin() { on "$1" "sed -i /^upgrade-key:/d /etc/kontiki/config.yaml; echo 'upgrade-key: ${2:-$(upgrade_key)}' >>/etc/kontiki/config.yaml"; }

# VERSION: prints the path of a signed copy of the binary under test, with identical behavior but a different
# checksum.
release() {
	cat "$KONTIKI" - <<<"$1" >"$MACHINES/shared/kontiki-$1"
	chmod 755 "$MACHINES/shared/kontiki-$1"
	sign "/shared/kontiki-$1"
	echo "/shared/kontiki-$1"
}

s3_endpoint=http://192.168.50.1:8333

give_s3_credentials() {
	on "$1" 'install -D -m 600 /shared/s3-credentials /etc/kontiki/s3-credentials'
}

# MACHINE: starts an S3 server on the LAN, and creates a bucket from that machine.
start_s3() {
	# Use tmpfs, because the S3 server rejects writes when its disk is nearly full.
	"$machine" lan mount --mkdir -t tmpfs tmpfs "$MACHINES/s3-data"
	printf 'aws_access_key_id = kontiki\naws_secret_access_key = secret\n' >"$MACHINES/shared/s3-credentials"
	echo '{"identities": [{"name": "k", "credentials": [{"accessKey": "kontiki", "secretKey": "secret"}], "actions": ["Admin"]}]}' \
		>"$MACHINES/s3.json"
	PATH=$KONTIKI_PEERS:$PATH "$machine" lan setsid --fork weed server -dir="$MACHINES/s3-data" -ip=127.0.0.1 -ip.bind=0.0.0.0 \
		-master.volumeSizeLimitMB=64 -volume.max=512 -master.telemetry=false -s3 -s3.port=8333 -s3.config="$MACHINES/s3.json" \
		</dev/null >"$MACHINES/s3.log" 2>&1
	await "S3 has a bucket" on "$1" "curl -sSf --aws-sigv4 aws:amz:us-east-1:s3 -u kontiki:secret -X PUT $s3_endpoint/backups"
}

# SECONDS: starts the machine group with this time limit.
begin() {
	export MACHINES=${MACHINES:-$(mktemp --dry-run /var/tmp/kontiki-machines-XXXXXX)}
	"$machine" up "$1" $$
	trap 'say "line $LINENO of ${BASH_SOURCE[0]##*/} failed: $BASH_COMMAND"' ERR
	trap 'fail "it was terminated"' TERM
	trap end EXIT
}

end() {
	local status=$? name
	trap - ERR
	if [ $status != 0 ]; then
		for name in $(machines); do
			echo "---- the journal of $name"
			on "$name" 'journalctl --no-pager --output cat --unit "kontiki*"' |
				grep -vE 'left-over process|unclean termination|remains running|retrying resource=[a-z]*\.gateway' | tail -n 150 || true
		done
		if declare -F describe >/dev/null; then describe || true; fi
	fi
	if [ -e "$MACHINES/not-in-book" ]; then
		say "FAILED: the book lacks these commands:"$'\n'"$(sort -u "$MACHINES/not-in-book")"
		status=1
	fi
	if [ $status != 0 ] && [ -n "${KEEP:-}" ]; then
		say "the machines stay until you press Ctrl-C: MACHINES=$MACHINES $machine run NAME bash"
		tail --pid "$(<"$MACHINES/pid")" -f /dev/null
	fi
	"$machine" down
	exit $status
}
