#!/bin/sh
# Makes what people install who have no compiler: an archive, a Debian package, an RPM, and their check sums.
#
#   pack.sh PROGRAMS OUT     PROGRAMS is the directory with `kontiki`, `kontiki-store`, `licences` (what licences.sh prints), and
#                            `book` (the rendered book)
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
version=${version%% *}
architecture=$(uname -m)
# Every file is as old as the commit; tar, dpkg-deb and rpmbuild are told.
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
put 644 "$here/README" share/doc/kontiki/README
put 644 "$root/LICENSE" share/doc/kontiki/LICENSE
gzip -9n <"$programs/licences" >"$scratch/licences.gz"
put 644 "$scratch/licences.gz" share/doc/kontiki/licences.gz
for example in "$root"/examples/*.yaml; do
    put 644 "$example" "share/doc/kontiki/examples/${example##*/}"
done
cp -r --no-preserve=mode "$programs/book" "$tree/share/doc/kontiki/book"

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

# Gzip, which every version of rpm reads. Which libraries are needed is read from the programs.
rpm_package() {
    rpmbuild -bb "$here/kontiki.spec" --define "kontiki_version $version" --define "kontiki_tree $tree" \
        --define "_topdir $scratch/rpm" --define "_dbpath $scratch/rpm/database" --define "_binary_payload w9.gzdio" \
        --define "_buildhost kontiki" --define "use_source_date_epoch_as_buildtime 1" --define "clamp_mtime_to_source_date_epoch 1" \
        >"$scratch/warnings" 2>&1 || { cat "$scratch/warnings" >&2; exit 1; }
    mv "$scratch"/rpm/RPMS/*/*.rpm "$out"
}

rm -f "$out"/kontiki-*-linux-*.tar.gz "$out"/kontiki_*.deb "$out"/kontiki-*.rpm
if command -v rpmbuild >/dev/null; then
    rpm_package
else
    echo "no RPM is made: rpmbuild (package rpm) is missing"
fi
if command -v dpkg-deb >/dev/null && command -v dpkg-shlibdeps >/dev/null; then
    debian_package
else
    echo "no Debian package is made: dpkg-deb or dpkg-shlibdeps (package dpkg-dev) is missing"
fi

tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$scratch" -cf - "$name" |
    gzip -9n >"$out/$name.tar.gz"

cd "$out"
for file in kontiki-*.tar.gz kontiki_*.deb kontiki-*.rpm; do
    [ ! -f "$file" ] || sha256sum "$file"
done >SHA256SUMS
echo "made in $out:"
cut -d ' ' -f 3 SHA256SUMS | xargs ls -sh
