#!/bin/sh
# Builds the console's assets into the given directory, from which bins/kontiki/build.rs embeds them.
#
# Without Node.js 20 or later, the directory is left empty and the binary has no console. With CI=true or
# --required, that is an error.
set -eu
out=${1:?usage: console.sh DIRECTORY [--required]}
mkdir -p "$out"

if ! command -v npm >/dev/null || ! node -e 'process.exit(+(parseInt(process.versions.node) < 20))' 2>/dev/null; then
	why="Node.js 20 or later, with npm, is not installed"
elif "$(dirname "$0")/../../control-plane/console/web/build.sh" "$out"; then
	exit 0
else
	why="its pages could not be built"
fi
echo "this build has no web console: $why" >&2
rm -rf "$out/index.html" "$out/assets"
[ "${CI:-}" != true ] && [ "${2:-}" != --required ]
