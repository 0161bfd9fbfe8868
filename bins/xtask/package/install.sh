#!/bin/sh
# Installs Kontiki @VERSION@ on Linux (@ARCHITECTURE@), or upgrades to it. Works in the unpacked archive and beside the archive, and downloads
# nothing.
set -eu

version=@VERSION@
architecture=@ARCHITECTURE@
archive=kontiki-$version-linux-$architecture
services="kontiki-agent kontiki-server kontiki-store"
here=$(cd "$(dirname "$0")" && pwd)
prefix=${PREFIX:-/usr/local}
# The copy of this file that was installed knows where that is.
[ ! -f "$here/installed" ] || prefix=${here%/share/kontiki}
# What is installed: a file in each line, relative to the prefix.
list=$prefix/share/kontiki/installed
# Programs of the administrator are here, which the PATH of others may leave out.
PATH=$PATH:/usr/sbin:/sbin

usage="usage: ./install.sh [--without-node] [--uninstall]

Installs below /usr/local, or below the directory that the variable PREFIX names.

  --without-node   do not insist on programs that only nodes need, where no containers are to run
  --uninstall      remove what was installed; clusters and their data stay"

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

main() {
    task=install_files node=yes
    for argument; do
        case $argument in
        --without-node) node=no ;;
        --uninstall) task=uninstall ;;
        -h | --help) echo "$usage" && exit ;;
        *) fail "unknown argument $argument
$usage" ;;
        esac
    done
    case $prefix in /*) ;; *) fail "PREFIX is $prefix, but must begin with /" ;; esac
    [ $task = uninstall ] || check_machine
    cd "$here"
    if [ $task = install_files ] && [ ! -d bin ]; then
        unpack_and_install "$@"
    else
        $task
    fi
}

check_machine() {
    [ "$(uname -s) $(uname -m)" = "Linux $architecture" ] ||
        fail "this is made for Linux $architecture, and this machine is $(uname -s) $(uname -m)"
    missing=
    if [ $node = yes ]; then
        command -v nft >/dev/null || missing="$missing nftables"
        command -v ip >/dev/null || missing="$missing iproute2"
    fi
    [ -z "$missing" ] || fail "nodes need what is not installed here:$missing
On Debian and Ubuntu: apt-get install$missing
If no containers are to run on this machine: ./install.sh --without-node"
    mkdir -p "$prefix/bin" 2>/dev/null || true
    [ -w "$prefix/bin" ] || fail "$prefix is not yours to write to: run this as root (sudo ./install.sh)"
}

unpack_and_install() {
    [ -f "$archive.tar.gz" ] || fail "$archive.tar.gz must be in the same directory"
    grep " $archive.tar.gz\$" SHA256SUMS | sha256sum -c - >/dev/null || fail "$archive.tar.gz is damaged: nothing was installed"
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    tar -xzf "$archive.tar.gz" -C "$scratch"
    sh "$scratch/$archive/install.sh" "$@"
}

install_files() {
    sha256sum -c SHA256SUMS >/dev/null || fail "files of the archive are damaged: nothing was installed"
    said=$(bin/kontiki version 2>&1) || fail "the binary does not run on this machine:
$said"
    echo "installing Kontiki $version below $prefix"
    files=$(find bin lib share -type f | sort)
    before=$(cat "$list" 2>/dev/null || true)
    mkdir -p "$(dirname "$list")"
    # Until all is done the list has the files of both versions, so that --uninstall also removes an installation that was interrupted.
    printf '%s\n' "$before" "$files" | grep . | sort -u >"$list"
    for file in $files; do
        place "$file"
    done
    for file in $before; do
        echo "$files" | grep -qxF "$file" || rm -f "$prefix/$file"
    done
    echo "$files" >"$list"
    reload_units
    say_next
}

# Replaces a file as a whole: the version before may be running.
place() {
    mkdir -p "$(dirname "$prefix/$1")"
    cp "$1" "$prefix/$1.new"
    case $1 in *.service) sed "s|/usr/local/bin/|$prefix/bin/|" "$1" >"$prefix/$1.new" ;; esac
    mv -f "$prefix/$1.new" "$prefix/$1"
}

uninstall() {
    [ -f "$list" ] || fail "nothing is installed below $prefix"
    running=$(running)
    [ -z "$running" ] || fail "these services still run: $running
To end them: systemctl disable --now $running"
    # Without their units they cannot be started when the machine is.
    # shellcheck disable=SC2086
    if are_units_known; then systemctl --quiet disable $services; fi
    while read -r file; do
        rm -f "$prefix/$file"
    done <"$list"
    rm "$list"
    rmdir "$prefix/share/kontiki" "$prefix/share/doc/kontiki" 2>/dev/null || true
    reload_units
    echo "removed Kontiki from $prefix"
    for data in /var/lib/kontiki* /etc/kontiki /etc/default/kontiki-*; do
        [ ! -e "$data" ] || echo "left as it is: $data"
    done
}

# Whether the units below the prefix are those of this machine's service manager.
are_units_known() {
    [ "$prefix" = /usr/local ] && [ -d /run/systemd/system ]
}

reload_units() {
    if are_units_known; then systemctl daemon-reload; fi
}

running() {
    if are_units_known; then
        for service in $services; do
            if systemctl is-active --quiet "$service"; then printf '%s ' "$service"; fi
        done
    fi
}

say_next() {
    running=$(running)
    [ -z "$running" ] || echo "
These services run the version before until you restart them, which stops no container:
  systemctl restart $running"
    echo "
To try it, as root: $prefix/bin/kontiki up
To run it as a service, and for several machines: $prefix/share/doc/kontiki/INSTALL.md
To remove it: $prefix/share/kontiki/install.sh --uninstall"
}

main "$@"
