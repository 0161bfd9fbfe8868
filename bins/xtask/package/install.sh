#!/bin/sh
# Verifies a Kontiki release and installs its archive. Does not start any service.
set -eu

usage="usage: install.sh --key PUBLIC_KEY [--prefix DIRECTORY] SOURCE

  SOURCE     URL or directory that contains the release files
  --key      minisign public key of the release's publisher
  --prefix   installation directory [default: /usr/local]"

fail() {
    echo "$*" >&2
    exit 1
}

# Local files are copied too, so that they cannot change after verification.
fetch() {
    case $source in
    *://*) curl -fsSL --retry 3 --connect-timeout 30 --speed-time 60 -o "$scratch/$1" "${source%/}/$1" ;;
    *) cp "$source/$1" "$scratch/$1" ;;
    esac || fail "cannot fetch $1 from $source"
}

# Called on the last line, so that a truncated download of this script does nothing.
main() {
    key='' prefix=/usr/local source=''
    while [ $# != 0 ]; do
        case $1 in
        --key) key=${2:?$usage} && shift ;;
        --prefix) prefix=${2:?$usage} && shift ;;
        -h | --help) echo "$usage" && exit ;;
        -*) fail "$usage" ;;
        *) source=$1 ;;
        esac
        shift
    done
    if [ -z "$key" ] || [ -z "$source" ]; then fail "$usage"; fi
    [ "$(uname -s)" = Linux ] || fail "Kontiki requires Linux. On other systems, use the container image."
    command -v minisign >/dev/null || fail "cannot verify the release: install the minisign package"
    if [ -e /etc/kontiki/config.yaml ] && [ "$(realpath -m "$prefix")" = "$(realpath -m /usr/local)" ]; then
        fail "Kontiki is already configured here. Install with --prefix DIRECTORY, then run: kontiki upgrade DIRECTORY/bin/kontiki"
    fi

    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    trap 'exit 130' INT TERM
    fetch SHA256SUMS
    fetch SHA256SUMS.minisig
    minisign -V -q -P "$key" -m "$scratch/SHA256SUMS" || fail "signature verification failed for SHA256SUMS"
    entry=$(grep -m 1 -E "^[0-9a-f]{64}  kontiki-[^/ ]+-linux-$(uname -m)\.tar\.gz\$" "$scratch/SHA256SUMS") ||
        fail "this release has no archive for $(uname -m)"
    archive=${entry##* }
    fetch "$archive"
    [ "$(cd "$scratch" && sha256sum "$archive")" = "$entry" ] || fail "checksum verification failed for $archive"

    umask 022
    if ! mkdir -p "$prefix" || [ ! -w "$prefix" ]; then fail "cannot write to $prefix: use sudo or --prefix"; fi
    tar -xzf "$scratch/$archive" -C "$prefix" --strip-components=1 --no-same-owner --no-overwrite-dir --keep-directory-symlink
    echo "Installed ${archive%.tar.gz} in $prefix. To create a cluster, run:"
    echo "  sudo $prefix/bin/kontiki install --upgrade-key $key"
}

main "$@"
