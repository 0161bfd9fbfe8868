#!/usr/bin/env bash
# Runs the store's random faults with members of two versions. Requires root.
#
#   KONTIKI=target/quick/kontiki PREVIOUS=old/kontiki tests/e2e/release/mixed-store.sh [ARGUMENT of `kontiki-stress faults`]...
#
# The first member always runs PREVIOUS, and the second KONTIKI. The others choose at each start, so that they
# also recover from the other version's crashes.
set -euo pipefail
new=$(realpath -e "${KONTIKI:?name the binary to test}") old=$(realpath -e "${PREVIOUS:?name the binary of the previous release}")
directory=$(mktemp --directory)
trap 'rm -r "$directory"' EXIT
# The test starts the `kontiki-store` next to its own binary, with `--name` as the first argument.
cp "${new%/*}/kontiki-stress" "$directory"
cat >"$directory/kontiki-store" <<END
#!/bin/bash
case \$2-\$((RANDOM % 2)) in
m1-* | m[2-9]-0) exec ${new@Q} store "\$@" ;;
m[0-9]-*) exec ${old@Q} store "\$@" ;;
esac
echo "unknown member: \$*" >&2
exit 1
END
chmod 755 "$directory/kontiki-store"
"$directory/kontiki-stress" faults "$@"
