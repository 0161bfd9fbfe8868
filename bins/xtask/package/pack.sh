#!/bin/sh
# Creates the signed release artifacts: an archive, a Debian package, an RPM, the SBOM and the install script.
#
#   pack.sh BUILD OUT KEY
#
# BUILD contains `kontiki`, `kontiki-store`, the rendered `book` and the output of dependencies.sh and
# completions.sh. KEY is a minisign secret key file. The same inputs produce identical artifacts.
#
# The build runs third-party code that must not get the key, so nothing in BUILD is executed here.
set -eu
export LC_ALL=C
umask 022

key=$(realpath -e "$3")
build=$(cd "$1" && pwd)
mkdir -p "$2"
out=$(cd "$2" && pwd)
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../../.." && pwd)
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' "$root/Cargo.toml")
architecture=$(uname -m)
# tar, dpkg-deb and rpmbuild use the commit time for all timestamps.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || echo 0)}
export SOURCE_DATE_EPOCH

# A link could copy the key into a package.
for input in kontiki kontiki-store book completions licenses sbom.cdx.json; do
    [ -z "$(find "$build/$input" ! -type f ! -type d)" ] || { echo "$input contains a link or a special file" >&2; exit 1; }
done

name=kontiki-$version-linux-$architecture
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# The archive has the layout of /usr/local.
tree=$scratch/$name
put() { install -D -m "$1" "$2" "$tree/$3"; }
put 755 "$build/kontiki" bin/kontiki
put 755 "$build/kontiki-store" bin/kontiki-store
# `kontiki upgrade` reads the signature next to the binary.
minisign -S -s "$key" -t "$name" -m "$tree/bin/kontiki"
for binary in kontiki kontiki-store; do
    put 644 "$build/completions/$binary.bash" "share/bash-completion/completions/$binary"
    put 644 "$build/completions/$binary.zsh" "share/zsh/site-functions/_$binary"
    put 644 "$build/completions/$binary.fish" "share/fish/vendor_completions.d/$binary.fish"
done
put 644 "$build/sbom.cdx.json" share/doc/kontiki/sbom.cdx.json
for unit in "$here"/*.service; do
    put 644 "$unit" "lib/systemd/system/${unit##*/}"
done
put 644 "$here/README" share/doc/kontiki/README
put 644 "$root/LICENSE" share/doc/kontiki/LICENSE
gzip -9n <"$build/licenses" >"$scratch/licenses.gz"
put 644 "$scratch/licenses.gz" share/doc/kontiki/licenses.gz
for example in "$root"/examples/*.yaml; do
    put 644 "$example" "share/doc/kontiki/examples/${example##*/}"
done
cp -r --no-preserve=mode "$build/book" "$tree/share/doc/kontiki/book"

debian_package() {
    package=$scratch/debian
    mkdir -p "$package/DEBIAN" "$package/debian"
    cp -r "$tree" "$package/usr"
    mv "$package/usr/share/zsh/site-functions" "$package/usr/share/zsh/vendor-completions"
    sed -i 's|/usr/local/bin/|/usr/bin/|' "$package"/usr/lib/systemd/system/*.service
    install -m 644 "$here/debian/copyright" "$package/usr/share/doc/kontiki"
    install -m 755 "$here"/debian/postinst "$here"/debian/prerm "$here"/debian/postrm "$package/DEBIAN"
    (cd "$package" && find usr -type f | sort | xargs md5sum >DEBIAN/md5sums)

    # dpkg-shlibdeps derives the library dependencies from the binaries. It requires a source control file.
    printf 'Source: kontiki\n\nPackage: kontiki\nArchitecture: any\n' >"$package/debian/control"
    libraries=$(cd "$package" && dpkg-shlibdeps -O usr/bin/kontiki usr/bin/kontiki-store 2>"$scratch/warnings") || { cat "$scratch/warnings" >&2; exit 1; }
    rm -r "$package/debian"
    libraries=${libraries#shlibs:Depends=}
    sed -e "s/@VERSION@/$version/" -e "s/@ARCHITECTURE@/$(dpkg --print-architecture)/" \
        -e "s/@LIBRARIES@/${libraries:+$libraries, }/" -e "s/@SIZE@/$(du -sk --apparent-size "$package/usr" | cut -f 1)/" \
        "$here/debian/control" >"$package/DEBIAN/control"
    # Ubuntu defaults to zstd, which Debian supports only since version 12.
    dpkg-deb -Zxz --root-owner-group --build "$package" "$out/kontiki_${version}_$(dpkg --print-architecture).deb" >/dev/null
}

# Uses gzip, which every version of rpm supports.
rpm_package() {
    rpmbuild -bb "$here/kontiki.spec" --define "kontiki_version $version" --define "kontiki_tree $tree" \
        --define "_topdir $scratch/rpm" --define "_dbpath $scratch/rpm/database" --define "_binary_payload w9.gzdio" \
        --define "_buildhost kontiki" --define "use_source_date_epoch_as_buildtime 1" --define "clamp_mtime_to_source_date_epoch 1" \
        >"$scratch/warnings" 2>&1 || { cat "$scratch/warnings" >&2; exit 1; }
    mv "$scratch"/rpm/RPMS/*/*.rpm "$out"
}

rm -f "$out"/kontiki-*-linux-* "$out"/kontiki_*.deb "$out"/kontiki-*.rpm
if command -v rpmbuild >/dev/null; then
    rpm_package
else
    echo "skipping the RPM: rpmbuild (package rpm) is missing"
fi
if command -v dpkg-deb >/dev/null && command -v dpkg-shlibdeps >/dev/null; then
    debian_package
else
    echo "skipping the Debian package: dpkg-deb or dpkg-shlibdeps (package dpkg-dev) is missing"
fi

tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$scratch" -cf - "$name" |
    gzip -9n >"$out/$name.tar.gz"

install -m 644 "$build/sbom.cdx.json" "$out/$name.cdx.json"
install -m 755 "$here/install.sh" "$out"
"$here/sign.sh" "$out" "$key"
