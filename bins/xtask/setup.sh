#!/usr/bin/env bash
# Installs what a make target needs: `setup.sh DIRECTORY GROUP...`. The groups are at the end of this file.
#
# Debian packages and RocksDB are installed system-wide, with sudo. All other tools go into DIRECTORY. They
# come from upstream, Debian or conda-forge, and none is shipped with Kontiki. If such a tool cannot be
# installed, the tests that need it are reported as skipped, or fail with CI=true.
set -u
RUST=1.95
here=$(realpath "$(dirname "$0")")
mkdir -p "$1/usr/bin" "$1/conda"
dir=$(realpath "$1")
shift
PATH=$dir/usr/bin:$PATH
. "$here/rocksdb.sh"

fail() {
	echo "$*" >&2
	exit 1
}

as_root() {
	if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

# PACKAGE...: installs Debian packages.
packages() {
	local package missing=()
	if ! command -v apt-get >/dev/null; then
		echo "this is not Debian or Ubuntu: make sure that the equivalents of these packages are installed: $*" >&2
		return
	fi
	for package; do
		dpkg-query -W -f '${db:Status-Status}\n' "$package" 2>/dev/null | grep -qx installed || missing+=("$package")
	done
	[ ${#missing[@]} != 0 ] || return 0
	echo "installing ${missing[*]}"
	as_root apt-get update -qq
	as_root env DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends "${missing[@]}" >/dev/null ||
		fail "run this as root, and try again: apt-get install ${missing[*]}"
}

# NAME FILE COMMAND...: runs the command unless the file exists.
ensure() {
	local name=$1 file=$2
	shift 2
	[ -e "$file" ] && return
	echo "installing $name"
	# Retry once, because downloads can be interrupted.
	"$@" >"$dir/log" 2>&1 || "$@" >"$dir/log" 2>&1 || {
		echo "could not install $name:"
		tail -n 5 "$dir/log"
	} >&2
	rm -f "$dir/log"
}

# PACKAGE: unpacks a package whose installation would start a service.
unpack() {
	(cd "$dir" && { apt-get download -q "$1" || { as_root apt-get update -q && apt-get download -q "$1"; }; } &&
		dpkg-deb -x "$1"_*.deb . && rm -f "$1"_*.deb)
}

apparmor() {
	unpack apparmor && find "$dir" -maxdepth 3 -path '*/sbin/apparmor_parser' -exec cp {} "$dir/usr/bin" ';'
}

# PACKAGE=VERSION BINARY...: installs binaries from conda-forge.
conda_forge() {
	local prefix=$dir/conda/${1/=/-} binary
	ensure "${1/=/ }" "$prefix/complete" conda_prefix "$prefix" "$1"
	for binary in "${@:2}"; do
		[ ! -e "$prefix/complete" ] || ln -sfr "$prefix/bin/$binary" "$dir/usr/bin/$binary"
	done
}

# PREFIX PACKAGE=VERSION...
conda_prefix() {
	rm -rf "$1" && "$here/conda.sh" "$@" && touch "$1/complete"
}

# The libraries are copied, so that root owns them and they share no inode with the user's package cache.
install_rocksdb() {
	conda_prefix "$dir/conda/rocksdb" "rocksdb=${rocksdb##*-}" &&
		as_root sh -ec 'rm -rf "$2" "$2.part"; umask 022; mkdir -p "$2.part/lib"
			cp -P --no-preserve=mode "$1"/lib/*.so* "$2.part/lib"; mv "$2.part" "$2"' sh "$dir/conda/rocksdb" "$rocksdb" &&
		rm -rf "$dir/conda/rocksdb"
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

# WORK PATTERN PACKAGE...: unpacks Debian 13 packages, and any dependencies that match PATTERN, into WORK/root
# without installing them. Downloads from this machine's configured mirror. $architecture overrides the host's.
unpack_debian() {
	local work=$1 pattern=$2 mirror
	shift 2
	mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | head -n 1)
	local apt=(apt-get -q -y -o "Dir::State=$work" -o "Dir::State::status=$work/status" -o "Dir::Cache=$work"
		-o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=- -o APT::Sandbox::User="$(id -un)")
	[ -z "${architecture:-}" ] || apt+=(-o "APT::Architecture=$architecture" -o "APT::Architectures=$architecture")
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

# Builds the root filesystem of the image for tests/e2e/software, omitting large unused files.
debian_image() {
	local work=$dir/debian-image.part
	unpack_debian "$work" '*' base-files coreutils dash git nftables patroni python3-etcd postgresql-17 redis-server rsyslog-kubernetes &&
		(cd "$work/root/usr" && rm -rf share/{doc,man,locale,i18n,perl,perl5} lib/*/{libLLVM*,libz3*,libperl*,perl,perl-base,gconv} lib/llvm-*) &&
		rm -rf "$dir/debian-image" && mv "$work/root" "$dir/debian-image" && rm -rf "$work"
}

# conda-forge's Prometheus lacks promtool.
debian_promtool() {
	local work=$dir/promtool.part
	unpack_debian "$work" 'promtool*' promtool && mv "$work/root/usr/bin/promtool" "$dir/usr/bin" && rm -rf "$work"
}

# Debian 12 has containerd 1.6, which is older than the kubelet supports.
containerd() {
	local work=$dir/containerd.part
	unpack_debian "$work" 'container*' containerd containernetworking-plugins && mv "$work/root" "$dir/containerd" && rm -rf "$work"
}

# VERSION: upstream's servers for tests/parity. They are not in usr/bin, where other tests would find and use
# them. Debian 12 has etcd 3.4, which lacks features that kube-apiserver uses.
reference() {
	local work=$dir/etcd.part
	conda_prefix "$dir/reference" "kubernetes-server=$1" && unpack_debian "$work" 'etcd-server*' etcd-server &&
		mv "$work/root/usr/bin/etcd" "$dir/reference/bin" && rm -rf "$work" && touch "$dir/reference/$1"
}

# The root filesystem for tests/e2e/machines/arm64.sh. Its kernel has 16 KiB pages, which x86-64 cannot test.
arm64_root() {
	local work=$dir/arm64.part architecture=arm64
	unpack_debian "$work" '*' base-files busybox-static iproute2 kubectl librocksdb9.10 linux-image-arm64-16k nftables tiny-initramfs util-linux &&
		(cd "$work/root/usr" && rm -rf share/{doc,man,locale} lib/linux-image-* lib/modules/*/kernel/{sound,drivers/{gpu,media,net/*/}}) &&
		ln -s librocksdb.so.9.10 "$work/root/usr/lib/aarch64-linux-gnu/librocksdb.so" &&
		mv "$work/root" "$dir/arm64" && rm -rf "$work"
}

# The binary is stripped because a test copies it into a container image.
traefik() {
	conda_prefix "$dir/conda/traefik" traefik=3 && strip -o "$dir/usr/bin/traefik" "$dir/conda/traefik/bin/traefik" && rm -rf "$dir/conda/traefik"
}

rotel() {
	local work=$dir/rotel.part
	rm -rf "$work"
	python3 -m pip install -q --no-deps --target "$work" rotel && mv "$work/rotel/rotel-agent" "$dir/usr/bin" && rm -rf "$work"
}

# OWNER/NAME TAG: clones a release from GitHub.
github() {
	git clone --quiet --depth 1 --branch "$2" "https://github.com/$1" "$dir/${1#*/}"
}

for group; do
	case $group in
	build)
		command -v cargo >/dev/null || fail "Rust is missing: see https://rustup.rs"
		printf '%s\n' $RUST "$(rustc --version | cut -d ' ' -f 2)" | sort -CV || fail "Rust $RUST or later is required: see https://rustup.rs"
		# libclang parses RocksDB's headers, and conda.sh uses pip. The packages on the second line are needed to
		# run a node.
		packages ca-certificates g++ make libclang-dev python3-pip \
			nftables iproute2 busybox-static util-linux
		ensure "a prebuilt RocksDB in $rocksdb" "$rocksdb/lib/librocksdb.so" install_rocksdb
		# The console needs Node.js 20 or later, but Debian 12 has version 18.
		command -v npm >/dev/null && node -e 'process.exit(+(parseInt(process.versions.node) < 20))' || conda_forge nodejs=22 node npm
		conda_forge kubernetes-client=1.34 kubectl
		;;
	test)
		packages curl e2fsprogs etcd-client git libprotobuf-dev minisign netbase openssl procps protobuf-compiler python3-grpcio python3-protobuf restic wireguard-go wireguard-tools xfsprogs
		conda_forge cargo-nextest=0.9.132 cargo-nextest
		conda_forge kubernetes-helm=4.2 helm
		conda_forge restic=0.18 restic
		conda_forge seaweedfs=4.18 weed
		ensure etcd "$dir/usr/bin/etcd" unpack etcd-server
		ensure "an image registry" "$dir/usr/bin/docker-registry" unpack docker-registry
		ensure apparmor_parser "$dir/usr/bin/apparmor_parser" apparmor
		;;
	go) conda_forge go-nocgo=1.26 go ;;
	browser) packages chromium ;;
	machines) packages jq mmdebstrap ;;
	arm64)
		packages cpio g++-aarch64-linux-gnu kmod qemu-system-arm
		ensure "Rust $RUST with its source" "$dir/rust-src/complete" conda_prefix "$dir/rust-src" rust=$RUST rust-src=$RUST
		ensure "Debian for arm64" "$dir/arm64" arm64_root
		;;
	software)
		packages jq python3-etcd3
		conda_forge argocd-cli=3.4 argocd
		conda_forge coredns=1.8 coredns
		conda_forge kubernetes-node=1.34 kube-proxy
		ensure "the Kubernetes client for Python" "$dir/python" python_client
		ensure "the Kubernetes client for JavaScript" "$dir/node" javascript_client
		ensure "Go and client-go" "$dir/go" go_client
		ensure "Patroni, PostgreSQL, Redis and rsyslog" "$dir/debian-image/usr/bin/redis-server" debian_image
		ensure Traefik "$dir/usr/bin/traefik" traefik
		ensure rotel "$dir/usr/bin/rotel-agent" rotel
		ensure OpenSearch "$dir/opensearch/complete" conda_prefix "$dir/opensearch" opensearch=3 openjdk=21
		# The package lacks this empty directory, and OpenSearch runs as a user who cannot create it.
		mkdir -p "$dir/opensearch/libexec/opensearch/plugins"
		;;
	containerd)
		packages libseccomp2
		ensure "containerd and CNI plugins" "$dir/containerd" containerd
		ensure runc "$dir/usr/sbin/runc" unpack runc
		;;
	parity)
		packages curl jq openssl procps python3-grpcio python3-protobuf python3-yaml
		ensure "Kubernetes 1.34 and etcd" "$dir/reference/1.34" reference 1.34
		;;
	upstream)
		packages jq
		conda_forge prometheus=2.34 prometheus
		ensure promtool "$dir/usr/bin/promtool" debian_promtool
		ensure "the CEL conformance tests" "$dir/cel-spec" github google/cel-spec v0.25.2
		ensure "the kubernetes-mixin rules" "$dir/kube-prometheus" github prometheus-operator/kube-prometheus v0.18.0
		;;
	check)
		packages git libprotobuf-dev protobuf-compiler
		{ cargo clippy --version && cargo fmt --version; } >/dev/null 2>&1 || rustup component add clippy rustfmt
		conda_forge cargo-deny=0.19 cargo-deny
		conda_forge shellcheck=0.10 shellcheck
		;;
	# The format of the counters depends on the major version of rustc's LLVM.
	coverage) conda_forge "llvm-tools=$(rustc -vV | sed -En 's/^LLVM version: ([0-9]+).*/\1/p')" llvm-cov llvm-profdata ;;
	# The compiler must match the standard library.
	macos) ensure "Rust for macOS" "$dir/conda/rust-macos/complete" conda_prefix "$dir/conda/rust-macos" rust=1.96 rust-std-aarch64-apple-darwin=1.96 ;;
	book) conda_forge mdbook=0.5 mdbook ;;
	container) packages iptables podman runc ;;
	dist) packages dpkg-dev file jq minisign rpm ;;
	*) fail "unknown group: $group" ;;
	esac
done
