#!/usr/bin/env bash
# Other people's clients and servers, for the tests that compare with them or let them loose on a cluster: `peers.sh DIR [ONLY_THIS]`.
# Also the tools that check the tree. Everything comes from its makers, from Debian or from conda-forge; nothing here is part of what we ship.
# What cannot be had is named. The tests that need it are skipped, or fail with CI=true.
set -u
mkdir -p "$1/usr/bin"
dir=$(realpath "$1")
only=${2:-}

# NAME FILE COMMAND...: unless the file is there, the command brings it.
bring() {
	local name=$1 file=$2
	shift 2
	[ -e "$file" ] && return
	[ "${only:-$name}" = "$name" ] || return 0
	echo "installing $name (for tests)"
	# Twice, because downloads break off.
	"$@" >"$dir/log" 2>&1 || "$@" >"$dir/log" 2>&1 || {
		echo "not installed: $name"
		tail -n 5 "$dir/log"
	}
}

# PACKAGE: unpacks a package whose installation would start a service.
unpack() {
	(cd "$dir" && { apt-get download -q "$1" || { apt-get update -q && apt-get download -q "$1"; }; } &&
		dpkg-deb -x "$1"_*.deb . && rm -f "$1"_*.deb)
}

apparmor() {
	unpack apparmor && find "$dir" -maxdepth 3 -path '*/sbin/apparmor_parser' -exec cp {} "$dir/usr/bin" ';'
}

# BINARY PACKAGE=VERSION: takes one binary out of a package of conda-forge.
conda_forge() {
	local work=$dir/$1.part
	rm -rf "$work"
	micromamba create --quiet --yes --prefix "$work" --override-channels --channel conda-forge --no-deps "$2" &&
		cp "$work/bin/$1" "$work/$1" && mv "$work/$1" "$dir/usr/bin/$1" && rm -rf "$work" &&
		mkdir -p "$dir/versions" && rm -f "$dir/versions/${2%=*}="* && touch "$dir/versions/$2"
}

# The same, unless this version is there. Another version, or a binary from elsewhere, is replaced.
pinned() {
	[ -e "$dir/usr/bin/$1" ] || rm -f "$dir/versions/$2"
	bring "$1" "$dir/versions/$2" conda_forge "$@"
}

python_client() {
	rm -rf "$dir/python.part"
	python3 -m pip install -q --target "$dir/python.part" 'kubernetes>=36,<37' && mv "$dir/python.part" "$dir/python"
}

javascript_client() {
	rm -rf "$dir/node.part"
	mkdir -p "$dir/node.part" &&
		npm install --prefix "$dir/node.part" --no-audit --no-fund --ignore-scripts @kubernetes/client-node@1.4.0 &&
		mv "$dir/node.part" "$dir/node"
}

# WORK PATTERN PACKAGE...: unpacks packages of Debian 13, and those of their dependencies that match the pattern, into WORK/root. They come from the
# mirror that this machine uses, and are not installed.
unpack_debian() {
	local work=$1 pattern=$2 mirror
	shift 2
	mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | head -n 1)
	local apt=(apt-get -q -y -o "Dir::State=$work" -o "Dir::State::status=$work/status" -o "Dir::Cache=$work"
		-o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=- -o APT::Sandbox::User="$(id -un)")
	rm -rf "$work"
	mkdir -p "$work/lists/partial" "$work/archives/partial" && touch "$work/status" &&
		echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >"$work/sources.list" &&
		"${apt[@]}" update &&
		"${apt[@]}" install --download-only --no-install-recommends "$@" &&
		find "$work/archives" -name "$pattern.deb" -print0 | xargs -0 -I{} dpkg-deb -x {} "$work/root"
}

go_client() {
	local work=$dir/go.part
	unpack_debian "$work" 'golang-*' golang-go golang-k8s-client-go-dev && mv "$work/root/usr" "$dir/go" && rm -rf "$work"
}

# The files of one image for Patroni, PostgreSQL and rsyslog, without the large ones that they do not need.
debian_image() {
	local work=$dir/debian-image.part
	unpack_debian "$work" '*' base-files coreutils dash patroni python3-etcd postgresql-17 rsyslog-kubernetes &&
		(cd "$work/root/usr" && rm -rf share/{doc,man,locale,i18n,perl,perl5} lib/*/{libLLVM*,libz3*,libperl*,perl,perl-base,gconv} lib/llvm-*) &&
		mv "$work/root" "$dir/debian-image" && rm -rf "$work"
}

traefik() {
	local work=$dir/traefik.part
	rm -rf "$work"
	micromamba create --quiet --yes --prefix "$work" --override-channels --channel conda-forge --no-deps 'traefik=3' &&
		strip "$work/bin/traefik" && mv "$work/bin/traefik" "$dir/usr/bin/traefik" && rm -rf "$work"
}

rotel() {
	local work=$dir/rotel.part
	rm -rf "$work"
	python3 -m pip install -q --no-deps --target "$work" rotel && mv "$work/rotel/rotel-agent" "$dir/usr/bin" && rm -rf "$work"
}

opensearch() {
	local work=$dir/opensearch.part
	rm -rf "$work"
	micromamba create --quiet --yes --prefix "$work" --override-channels --channel conda-forge opensearch=3 openjdk=21 && mv "$work" "$dir/opensearch"
}

type -P etcd >/dev/null || bring etcd "$dir/usr/bin/etcd" unpack etcd-server
type -P docker-registry >/dev/null || bring "a registry" "$dir/usr/bin/docker-registry" unpack docker-registry
type -P apparmor_parser >/dev/null || bring apparmor_parser "$dir/usr/bin/apparmor_parser" apparmor
pinned kubectl kubernetes-client=1.34
pinned helm kubernetes-helm=4.2
pinned weed seaweedfs=4.18
pinned cargo-deny cargo-deny=0.19
pinned mdbook mdbook=0.5
bring "the Python client of Kubernetes" "$dir/python" python_client
bring "the JavaScript client of Kubernetes" "$dir/node" javascript_client
bring "Go and client-go" "$dir/go" go_client
bring "Patroni, PostgreSQL and rsyslog" "$dir/debian-image" debian_image
bring "Traefik" "$dir/usr/bin/traefik" traefik
bring rotel "$dir/usr/bin/rotel-agent" rotel
bring OpenSearch "$dir/opensearch" opensearch
rm -f "$dir/log"
