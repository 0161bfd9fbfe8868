#!/bin/sh
# Makes what people install who have no compiler: an archive, a Debian package, and their check sums.
#
#   pack.sh PROGRAMS OUT     PROGRAMS is the directory with `kontiki`, `kontiki-store`, and `licences`: what licences.sh prints
#
# The same programs from the same commit give the same bytes.
set -eu
export LC_ALL=C
umask 022

programs=$(cd "$1" && pwd)
mkdir -p "$2"
out=$(cd "$2" && pwd)
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../../.." && pwd)
version=$("$programs/kontiki" version)
version=${version#kontiki }
architecture=$(uname -m)
# Every file is as old as the commit; both tar and dpkg-deb are told.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || echo 0)}
export SOURCE_DATE_EPOCH

name=kontiki-$version-linux-$architecture
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# The directories are those below /usr/local, so that installing is copying.
tree=$scratch/$name
put() { install -D -m "$1" "$2" "$tree/$3"; }
for program in kontiki kontiki-store; do
    put 755 "$programs/$program" "bin/$program"
    for shell in bash zsh fish; do
        "$programs/$program" completion $shell >"$scratch/$program.$shell"
    done
    put 644 "$scratch/$program.bash" "share/bash-completion/completions/$program"
    put 644 "$scratch/$program.zsh" "share/zsh/site-functions/_$program"
    put 644 "$scratch/$program.fish" "share/fish/vendor_completions.d/$program.fish"
done
for unit in "$here"/*.service; do
    put 644 "$unit" "lib/systemd/system/${unit##*/}"
done
put 644 "$here/INSTALL.md" share/doc/kontiki/INSTALL.md
gzip -9n <"$programs/licences" >"$scratch/licences.gz"
put 644 "$scratch/licences.gz" share/doc/kontiki/licences.gz
for page in "$root"/docs/*.md; do
    put 644 "$page" "share/doc/kontiki/${page##*/}"
done

debian_package() {
    package=$scratch/debian
    mkdir -p "$package/DEBIAN" "$package/debian"
    cp -r "$tree" "$package/usr"
    mv "$package/usr/share/zsh/site-functions" "$package/usr/share/zsh/vendor-completions"
    sed -i 's|/usr/local/bin/|/usr/bin/|' "$package"/usr/lib/systemd/system/*.service
    install -m 644 "$here/debian/copyright" "$package/usr/share/doc/kontiki"
    install -m 755 "$here"/debian/postinst "$here"/debian/prerm "$here"/debian/postrm "$package/DEBIAN"
    (cd "$package" && find usr -type f | sort | xargs md5sum >DEBIAN/md5sums)

    # Which libraries, and how new they must be, is read from the programs. The tool wants to see a source package.
    printf 'Source: kontiki\n\nPackage: kontiki\nArchitecture: any\n' >"$package/debian/control"
    libraries=$(cd "$package" && dpkg-shlibdeps -O usr/bin/* 2>"$scratch/warnings") || { cat "$scratch/warnings" >&2; exit 1; }
    rm -r "$package/debian"
    libraries=${libraries#shlibs:Depends=}
    sed -e "s/@VERSION@/$version/" -e "s/@ARCHITECTURE@/$(dpkg --print-architecture)/" \
        -e "s/@LIBRARIES@/${libraries:+$libraries, }/" -e "s/@SIZE@/$(du -sk "$package/usr" | cut -f 1)/" \
        "$here/debian/control" >"$package/DEBIAN/control"
    dpkg-deb --root-owner-group --build "$package" "$out/kontiki_${version}_$(dpkg --print-architecture).deb" >/dev/null
}

rm -f "$out"/kontiki-*-linux-*.tar.gz "$out"/kontiki_*.deb
if command -v dpkg-deb >/dev/null && command -v dpkg-shlibdeps >/dev/null; then
    debian_package
else
    echo "no Debian package is made: dpkg-deb or dpkg-shlibdeps (package dpkg-dev) is missing"
fi

# What only the archive has.
put 644 "$root/LICENSE" LICENSE
put 644 "$here/INSTALL.md" INSTALL.md
sed -e "s/@VERSION@/$version/" -e "s/@ARCHITECTURE@/$architecture/" "$here/install.sh" >"$out/install.sh"
chmod 755 "$out/install.sh"
put 755 "$out/install.sh" install.sh
# For who wants to remove it, and has the archive no more.
put 755 "$out/install.sh" share/kontiki/install.sh
(cd "$tree" && find . -type f | sort | xargs sha256sum) >"$scratch/sums"
put 644 "$scratch/sums" SHA256SUMS
tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$scratch" -cf - "$name" |
    gzip -9n >"$out/$name.tar.gz"

cd "$out"
for file in install.sh kontiki-*.tar.gz kontiki_*.deb; do
    [ ! -f "$file" ] || sha256sum "$file"
done >SHA256SUMS
echo "made in $out:"
cut -d ' ' -f 3 SHA256SUMS | xargs ls -sh
