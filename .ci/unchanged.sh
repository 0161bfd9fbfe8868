# Restores the modification times of sources that are unchanged since the last run of .ci/run.
#
# Cargo detects changes by modification time, so a fresh clone would rebuild every workspace crate, which
# takes longer than the tests. Each run therefore saves a copy of its sources next to the build output,
# and the next run restores the timestamps of identical files.

kept=$CARGO_TARGET_DIR/last-run/sources
ended=$CARGO_TARGET_DIR/last-run/ended

# Artifacts built manually after the last run may not match the saved sources.
forget_later_builds() {
	local package
	for package in $(cargo tree --workspace --depth 0 --prefix none | cut -d ' ' -f 1); do
		find "$CARGO_TARGET_DIR" -maxdepth 4 -path "*/.fingerprint/$package-????????????????/invoked.timestamp" -newer "$ended" -printf '%h\0'
	done | xargs -0 -r rm -rf
}

# Directories matter too, because build scripts watch them.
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
# If this marker is missing, for example after a killed run, the next run rebuilds everything.
if keep_sources; then trap 'touch "$ended"' EXIT; fi
