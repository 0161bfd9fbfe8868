# Two commands: `make up` and `make test`. `make help` lists the rest.

TARGET   := $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)
KONTIKI  := $(TARGET)/release/kontiki
DATA_DIR ?= $(CURDIR)/.kontiki
IMAGES   := $(TARGET)/images
RUST     := 1.95
# The oldest C library that the binaries of `make dist` run with: that of Debian 10 and RHEL 8. Empty for this machine's.
GLIBC    ?= 2.28
SUDO     := $(if $(filter 0,$(shell id -u)),,$(shell command -v sudo))
# What Debian and Ubuntu call what we need: libclang reads the engine's C headers at build time; the rest is the node's.
PACKAGES := g++ make libclang-dev nftables iproute2 busybox-static util-linux
# Other people's clients, for the tests that let them loose on us; without them they say what they leave out. bins/xtask/peers.sh
# brings those that are no packages.
PEERS    := etcd-client python3-etcd3 python3-grpcio python3-protobuf protobuf-compiler libprotobuf-dev curl jq e2fsprogs mmdebstrap chromium wireguard-tools wireguard-go
# A ready-made storage engine where there is one. `make dist` compiles it in, because its binaries run on other machines.
ROCKSDB  := . bins/xtask/rocksdb.sh &&
UNPACKED := $(TARGET)/peers
export KONTIKI_PEERS := $(UNPACKED)/usr/bin
# The pages of the console, which the program embeds. They need Node.js; without it the program has no console.
export KONTIKI_CONSOLE_FILES := $(abspath $(TARGET))/console

.PHONY: help up down status test test-machines soak docs build dist images deps peers

help: ## Show this help
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/  make \1\t\2/' | expand -t 22

up: build images ## Install what is missing, build, start a cluster on this machine
	@$(SUDO) "$(KONTIKI)" up --data-dir "$(DATA_DIR)" --image "$(IMAGES)/hello-1.tar" --image "$(IMAGES)/hello-2.tar"
	@$(if $(SUDO),$(SUDO) chown $$(id -u) "$(DATA_DIR)/kubeconfig" && $(SUDO) chmod 755 "$(DATA_DIR)",true)
	@command -v kubectl >/dev/null || echo "kubectl is not installed; any version from 1.30 on works with this cluster"

down: ## Stop that cluster and remove what it made on this machine
	@$(SUDO) "$(KONTIKI)" down --data-dir "$(DATA_DIR)"

status: ## Show that cluster
	@$(SUDO) "$(KONTIKI)" status --data-dir "$(DATA_DIR)"

test: deps peers ## Install what is missing and run every test
	@$(ROCKSDB) cargo xtask verify

test-machines: build peers ## Try Debian's kernel (in qemu), firewalls, a balancer and a registry
	@$(ROCKSDB) binaries=$$(cargo test --release --no-run --message-format json-render-diagnostics \
		-p kontiki-runtime -p kontiki-network -p kontiki-node-agent | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p') && \
		$(SUDO) env CARGO_TARGET_DIR="$(TARGET)" KONTIKI="$(KONTIKI)" KONTIKI_PEERS="$(KONTIKI_PEERS)" tests/e2e/machines/emulated.sh $$binaries

soak: deps peers ## Go on testing with other seeds and faults for an hour, or MINUTES=N
	@$(ROCKSDB) cargo xtask soak $(if $(MINUTES),--minutes $(MINUTES))

docs: build peers ## Build the book, in target/book
	@cargo xtask docs

build: deps ## Build the programs
	@[ -x "$(KONTIKI)" ] || echo "building (the first time takes about twenty minutes on two fast cores)"
	@bins/xtask/console.sh "$(KONTIKI_CONSOLE_FILES)"
	@$(ROCKSDB) bins/xtask/build.sh --release -p kontiki-cli

dist: PACKAGES += dpkg-dev rpm file
dist: deps ## Make what installs on other machines: archive, Debian package and RPM
	@bins/xtask/console.sh "$(KONTIKI_CONSOLE_FILES)" --required
	@echo "building (optimised across crates: half an hour or more on two cores)"
	@target=$$(realpath -m "$(TARGET)") && cd / && CARGO_TARGET_DIR="$$target" \
		"$(CURDIR)/bins/xtask/package/toolchain.sh" "$$target/toolchain" "$(GLIBC)" "$(CURDIR)/bins/xtask/build.sh" \
		--manifest-path "$(CURDIR)/Cargo.toml" --profile dist -p kontiki-cli -p kontiki-store-bin
	@bins/xtask/peers.sh "$(UNPACKED)" mdbook
	@KONTIKI="$(TARGET)/dist/kontiki" cargo xtask docs
	@rm -rf "$(TARGET)/dist/book" && cp -r "$(TARGET)/book" "$(TARGET)/dist/book"
	@bins/xtask/package/licences.sh >"$(TARGET)/dist/licences"
	@bins/xtask/package/pack.sh "$(TARGET)/dist" "$(TARGET)/dist"

images: build ## Assemble the example image in two versions
	@mkdir -p "$(IMAGES)"
	@for v in 1 2; do [ -f "$(IMAGES)/hello-$$v.tar" ] || \
		"$(KONTIKI)" image build-hello --name docker.io/library/kontiki-hello:$$v --version $$v "$(IMAGES)/hello-$$v.tar"; done

deps: ## Install missing packages (Debian, Ubuntu)
	@command -v cargo >/dev/null || { echo "Rust is missing: see https://rustup.rs"; exit 1; }
	@has=$$(rustc --version | cut -d' ' -f2); [ "$$(printf '%s\n' $(RUST) "$$has" | sort -V | head -n 1)" = $(RUST) ] || \
		{ echo "Rust $$has is too old, $(RUST) or later is needed: see https://rustup.rs"; exit 1; }
	@missing=$$(for p in $(PACKAGES); do dpkg -s $$p >/dev/null 2>&1 || echo $$p; done); \
	if [ -n "$$missing" ]; then \
		command -v apt-get >/dev/null || { echo "please install:" $$missing; exit 1; }; \
		if [ "$$(id -u)" != 0 ] && [ -z "$(SUDO)" ]; then echo "please install as root: apt-get install" $$missing; exit 1; fi; \
		echo "installing" $$missing; $(SUDO) apt-get update -q && \
		$(SUDO) env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends $$missing; \
	fi

peers:
	@missing=$$(for p in $(PEERS); do dpkg -s $$p >/dev/null 2>&1 || echo $$p; done; command -v npm >/dev/null || echo nodejs npm); \
	if [ -n "$$missing" ]; then \
		echo "installing" $$missing "(for tests)"; \
		$(SUDO) apt-get update -q >/dev/null 2>&1; \
		$(SUDO) env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends $$missing >/dev/null 2>&1 || \
			echo "not installed:" $$missing "- the tests that need it are skipped, or fail with CI=true"; \
	fi
	@bins/xtask/peers.sh "$(UNPACKED)"
