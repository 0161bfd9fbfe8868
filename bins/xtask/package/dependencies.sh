#!/usr/bin/env bash
# Lists the third-party packages in the release binaries.
#
#   dependencies.sh OUT     writes OUT/licenses (license texts) and OUT/sbom.cdx.json (CycloneDX SBOM)
#
# The crates come from `cargo tree`, because Cargo.lock also lists test dependencies and disabled features.
set -euo pipefail
export LC_ALL=C

out=$(realpath "$1")
root=$(realpath "$(dirname "$0")/../../..")
web=$root/control-plane/console/web

# Outside the repository, because .cargo/config.toml enables additional dependencies.
cd /
tree=$(cargo tree --quiet --locked --manifest-path "$root/Cargo.toml" --package kontiki-cli --package kontiki-store-bin \
    --edges normal,no-proc-macro --prefix none --format '{p} {l}')
version=$(awk '$1 == "kontiki-cli" { print substr($2, 2) }' <<<"$tree")
# One "NAME VERSION LICENSE" line per package. Workspace crates are printed with their path, and are omitted.
crates=$(sed -e '/(\//d' -e '/^$/d' -e 's/ (\*)$//' -e 's/ v/ /' <<<"$tree" | sort -u)
modules=$(jq -r '.packages | to_entries[] | select(.key != "" and (.value.dev | not))
    | "\(.key) \(.value.version) \(.value.license // "")"' "$web/package-lock.json")

jq -n --arg version "$version" --arg crates "$crates" --arg modules "$modules" '
    def components($ecosystem): split("\n")[] | split(" ") | (.[0] | sub(".*node_modules/"; "")) as $name | {
        type: "library", name: $name, version: .[1],
        purl: "pkg:\($ecosystem)/\($name | sub("@"; "%40"))@\(.[1] | @uri)",
        licenses: [.[2:] | join(" ") | select(. != "") | {expression: gsub(" */ *"; " OR ")}]
    };
    {
        bomFormat: "CycloneDX", specVersion: "1.5", version: 1,
        metadata: {component: {type: "application", name: "kontiki", version: $version}},
        components: [($crates | components("cargo")), ($modules | components("npm"))] | unique
    }' >"$out/sbom.cdx.json"

# Prints the license files of the directories on standard input, including those of vendored C libraries.
license_texts() {
    while read -r directory; do
        find "$directory" -maxdepth 2 -type f \( -iname 'licen[sc]e*' -o -iname 'copying*' -o -iname 'notice*' \)
    done | sort | xargs -d '\n' tail -v -n +1
}
{
    printf '%s\n' "$crates" "$modules"
    cd "${CARGO_HOME:-$HOME/.cargo}/registry/src"
    while read -r name release _; do printf '%s\n' ./*/"$name-$release"; done <<<"$crates" |
        license_texts | sed 's|^==> \./[^/]*/|==> |'
    cd "$web"
    cut -d ' ' -f 1 <<<"$modules" | license_texts
} >"$out/licenses"
