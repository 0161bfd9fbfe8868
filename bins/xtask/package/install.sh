#!/bin/sh
# Verifies a Kontiki release and installs its archive. Does not start any service.
set -eu

usage="usage: install.sh --key PUBLIC_KEY [--prefix DIRECTORY] [--force] SOURCE

  SOURCE     URL or directory that contains the release files
  --key      minisign public key of the release's publisher
  --prefix   installation directory [default: /usr/local]
  --force    install even if the installed version is newer"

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
    key='' prefix=/usr/local source='' force='' staging=''
    while [ $# != 0 ]; do
        case $1 in
        --key) key=${2:?$usage} && shift ;;
        --prefix) prefix=${2:?$usage} && shift ;;
        --force) force=1 ;;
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
    trap 'rm -rf "$scratch" "$staging"' EXIT
    trap 'exit 130' HUP INT TERM
    fetch SHA256SUMS
    fetch SHA256SUMS.minisig
    minisign -V -q -P "$key" -m "$scratch/SHA256SUMS" || fail "signature verification failed for SHA256SUMS"
    entry=$(grep -m 1 -E "^[0-9a-f]{64}  kontiki-[^/ ]+-linux-$(uname -m)\.tar\.gz\$" "$scratch/SHA256SUMS") ||
        fail "this release has no archive for $(uname -m)"
    archive=${entry##* }
    # Compares MAJOR.MINOR.PATCH, like `kontiki upgrade`. A missing or broken binary has no version.
    installed=$("$prefix/bin/kontiki" version 2>/dev/null | awk 'NR == 1 { print $2 }') version=${archive#kontiki-}
    [ -n "$force" ] || printf '%s\n' "${installed%%[-+]*}" "${version%%[-+]*}" | sort -C -t . -k 1,1n -k 2,2n -k 3,3n ||
        fail "$archive is older than the installed version $installed: use --force to downgrade"
    fetch "$archive"
    [ "$(cd "$scratch" && sha256sum "$archive")" = "$entry" ] || fail "checksum verification failed for $archive"

    umask 022
    if ! mkdir -p "$prefix/bin" || [ ! -w "$prefix" ]; then fail "cannot write to $prefix: use sudo or --prefix"; fi
    # Unpacks on the file system of the binaries, where renaming them is atomic. `mv -Z` resets SELinux labels.
    staging=$(mktemp -d "$prefix/bin/.kontiki.XXXXXX")
    tar -xzf "$scratch/$archive" -C "$staging" --strip-components=1 --no-same-owner
    sync -f "$staging"
    find "$staging" -type d -printf '%P\0' | xargs -0 -I {} mkdir -p "$prefix/{}"
    find "$staging" ! -type d -printf '%P\0' | xargs -0 -I {} mv -fTZ "$staging/{}" "$prefix/{}"
    echo "Installed ${archive%.tar.gz} in $prefix. To create a cluster, run:"
    echo "  sudo $prefix/bin/kontiki install --upgrade-key $key"
}

main "$@"
