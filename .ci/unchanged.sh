# For .ci/run: lets cargo see which sources are as they were in the last run.
#
# Cargo judges sources by their times, and a fresh clone has new times on all files. It would compile all our crates again, which takes longer than
# the tests. So each run keeps a copy of its sources beside the build output, and the next run gives the old times back to what is equal.

kept=$CARGO_TARGET_DIR/last-run/sources
ended=$CARGO_TARGET_DIR/last-run/ended

# What was compiled after the last run, by hand, may come from other sources than those that were kept.
forget_later_builds() {
	local package
	for package in $(cargo tree --workspace --depth 0 --prefix none | cut -d ' ' -f 1); do
		find "$CARGO_TARGET_DIR" -maxdepth 4 -path "*/.fingerprint/$package-????????????????/invoked.timestamp" -newer "$ended" -printf '%h\0'
	done | xargs -0 -r rm -rf
}

# Folders count too: build scripts watch them.
restore_times() {
	local path
	find "$kept" -mindepth 1 -printf '%P\0' | while IFS= read -r -d '' path; do
		if diff -rq "$kept/$path" "$path" >/dev/null 2>&1; then touch -r "$kept/$path" "$path"; else touch -ch "$path"; fi
	done
}

keep_sources() {
	rm -rf "$kept" "$ended"
	mkdir -p "$kept"
	git ls-files -z | xargs -0 cp -a --parents -t "$kept" &&
		find "$kept" -mindepth 1 -type d -printf '%P\0' | xargs -0 -I{} touch -r {} "$kept/{}"
}

if [ -e "$ended" ]; then
	forget_later_builds
	restore_times
fi
# Without this mark, as after a run that was killed, the next run compiles everything.
if keep_sources; then trap 'touch "$ended"' EXIT; fi
