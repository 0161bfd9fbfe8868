#!/bin/sh
# Prints what the programs are built from, and the licences, which all ask to be passed on.
set -eu
export LC_ALL=C

root=$(cd "$(dirname "$0")/../../.." && pwd)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# Not from the sources' directory, whose configuration adds crates.
cd /
cargo tree --quiet --locked --manifest-path "$root/Cargo.toml" --package kontiki-cli --package kontiki-store-bin \
    --edges normal --prefix none --format '{p} {l}' >"$scratch/tree"
# Without our own, which have a path, and without marks for what was listed before.
sed -e '/(\//d' -e '/^$/d' -e 's/ (\*)$//' "$scratch/tree" | sort -u | tee "$scratch/crates"

sed 's|^\([^ ]*\) v\([^ ]*\) .*|/\1-\2/|' "$scratch/crates" >"$scratch/folders"
cd "${CARGO_HOME:-$HOME/.cargo}/registry/src"
find . -mindepth 3 -maxdepth 4 -type f \( -iname 'licen[sc]e*' -o -iname 'copying*' -o -iname 'notice*' \) |
    grep -F -f "$scratch/folders" | sort | xargs tail -v -n +1

# What is bundled into the console's pages.
cd "$root/control-plane/console/web"
npm ls --omit=dev --all --parseable | sed -n 's|.*/node_modules/|node_modules/|p' | sort -u | while read -r package; do
    find "$package" -maxdepth 1 -type f -iname 'licen[sc]e*' -exec tail -v -n +1 {} +
done
