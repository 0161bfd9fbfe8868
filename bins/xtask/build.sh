#!/bin/sh
# Runs `cargo build` with the given arguments and reports progress every 30 seconds. RocksDB (C++) takes
# minutes to compile, and cargo prints nothing meanwhile.
set -eu

interval=${PROGRESS_SECONDS:-30}
begin=$(date +%s)
scratch=$(mktemp -d)
touch "$scratch/begin" "$scratch/said"

# Prints the text of cargo's latest progress bar: "388/431: librocksdb-sys(build), kontiki-registry".
progress() {
    tail -c 4000 "$scratch/said" | tr '\r' '\n' | sed -n 's/.*Building.*\] \([0-9]*\/[0-9]*: .*[^ ]\) *$/\1/p' | tail -n 1
}

# Prints the number of compiled RocksDB files and the total.
engine() {
    sources=$(find "${CARGO_HOME:-$HOME/.cargo}/registry/src" -path '*/librocksdb-sys-*/rocksdb_lib_sources.txt' | sort | tail -n 1)
    compiled=$(find "${CARGO_TARGET_DIR:-target}" -path '*/librocksdb-sys-*/out/*.o' -newer "$scratch/begin" | wc -l)
    echo "$compiled${sources:+ of $(wc -w <"$sources")} files"
}

report() {
    progress=$(progress)
    [ -n "$progress" ] || return 0
    steps=${progress%%:*} now=${progress#*: }
    case $now in *'librocksdb-sys(build)'*) now="$now (RocksDB, in C++: $(engine))" ;; esac
    seconds=$(($(date +%s) - begin))
    printf '%s%4d min %02d s: %s of %s steps are done, now %s\n' "$clear_line" \
        $((seconds / 60)) $((seconds % 60)) "${steps%/*}" "${steps#*/}" "$now" >&2
}

# The progress bar is parsed, so enable it even without a terminal. Each redraw ends with a carriage return,
# not a newline.
export CARGO_TERM_PROGRESS_WHEN=always
if [ -t 2 ]; then
    columns=$(stty size <&2 | cut -d ' ' -f 2)
    export CARGO_TERM_PROGRESS_WIDTH=$((columns > 20 ? columns - 1 : 79)) CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-always}"
    clear_line=$(printf '\r\033[K')
    show() { cat; }
else
    export CARGO_TERM_PROGRESS_WIDTH=300
    clear_line=
    show() { sed -u 's/.*\r//'; }
fi

# The last `sleep` outlives this script. Redirect its output so that it does not hold the caller's pipe open.
while sleep "$interval" >/dev/null 2>&1; do report; done &
reporter=$!
trap 'kill "$reporter"; rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM

{ cargo build "$@" 2>&1 || echo $? >"$scratch/failed"; } | tee "$scratch/said" | show >&2
[ ! -f "$scratch/failed" ] || exit "$(cat "$scratch/failed")"
