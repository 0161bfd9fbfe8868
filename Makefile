# Two commands: `make up` and `make test`. `make help` lists the rest.

TARGET   := $(abspath $(or $(CARGO_TARGET_DIR),target))
KONTIKI  := $(TARGET)/quick/kontiki
DATA_DIR ?= $(CURDIR)/.kontiki
IMAGES   := $(TARGET)/images
# The oldest C library that the binaries of `make dist` run with: that of Debian 10 and RHEL 8. Empty for this machine's.
GLIBC    ?= 2.28
SUDO     := $(if $(filter 0,$(shell id -u)),,$(shell command -v sudo))
SETUP    := bins/xtask/setup.sh "$(TARGET)/peers"
# Links the prebuilt RocksDB. `make dist` compiles it in, because its binaries run on other machines.
ROCKSDB  := . bins/xtask/rocksdb.sh &&
KUBECTL  := $(shell command -v kubectl)
# The tools that setup.sh installs. Debian keeps ip, nft and mkfs.ext4 in sbin.
export KONTIKI_PEERS := $(TARGET)/peers/usr/bin
export PATH := $(KONTIKI_PEERS):$(PATH):/usr/sbin:/sbin
# The console's pages, which the binary embeds.
export KONTIKI_CONSOLE_FILES := $(TARGET)/console

.PHONY: help up down status test check test-all test-extended test-machines soak docs build release dist images console deps

help: ## Show this help
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/  make \1\t\2/' | expand -t 23

up: build images ## Install what is missing, build, start a cluster on this machine
	@$(SUDO) "$(KONTIKI)" up --data-dir "$(DATA_DIR)" --image "$(IMAGES)/hello-1.tar" --image "$(IMAGES)/hello-2.tar"
	@$(if $(SUDO),$(SUDO) chown $$(id -u) "$(DATA_DIR)/kubeconfig" && $(SUDO) chmod 755 "$(DATA_DIR)",true)
	@[ -n "$(KUBECTL)" ] || echo 'To use kubectl: export PATH=$(KONTIKI_PEERS):$$PATH'

down: ## Stop that cluster and remove what it made on this machine
	@$(SUDO) "$(KONTIKI)" down --data-dir "$(DATA_DIR)"

status: ## Show that cluster
	@$(SUDO) "$(KONTIKI)" status --data-dir "$(DATA_DIR)"

test: console ## Run unit tests, simulations and tests of real clusters
	@$(SETUP) test
	@$(ROCKSDB) cargo xtask verify test

check: build ## Check formatting, lints, documentation, licenses and packaging
	@$(SETUP) check book
	@$(ROCKSDB) cargo xtask verify check $(if $(ONLY),--only "$(ONLY)")

test-all: TIERS := test
test-all: test-extended ## Run `make test` and `make test-extended`

test-extended: console ## Test with systemd machines, a browser, third-party software and an external crate
	@$(SETUP) test extended $(if $(findstring $(or $(ONLY),node),node differential),differential)
	@$(ROCKSDB) cargo xtask verify $(TIERS) extended $(if $(ONLY),--only "$(ONLY)")

test-machines: release ## Try Debian's kernel (in qemu), firewalls, a balancer and a registry
	@$(SETUP) test extended
	@$(ROCKSDB) binaries=$$(cargo test --release --no-run --message-format json-render-diagnostics \
		-p kontiki-runtime -p kontiki-network -p kontiki-node-agent | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p') && \
		$(SUDO) env CARGO_TARGET_DIR="$(TARGET)" KONTIKI="$(TARGET)/release/kontiki" KONTIKI_PEERS="$(KONTIKI_PEERS)" tests/e2e/machines/emulated.sh $$binaries

soak: console ## Go on testing with other seeds and faults for an hour, or MINUTES=N
	@$(SETUP) test extended
	@$(ROCKSDB) cargo xtask soak $(if $(MINUTES),--minutes $(MINUTES))

docs: build ## Build the book, in target/book
	@$(SETUP) book
	@$(ROCKSDB) cargo xtask docs

build: console ## Build target/quick/kontiki, in which only the request path is optimized
	@$(ROCKSDB) bins/xtask/build.sh --profile quick -p kontiki-cli

release: console ## Build target/release/kontiki, fully optimized
	@$(ROCKSDB) bins/xtask/build.sh --release -p kontiki-cli

dist: deps ## Make what installs on other machines: archive, Debian package and RPM
	@$(SETUP) dist book
	@bins/xtask/console.sh "$(KONTIKI_CONSOLE_FILES)" --required
	@echo "building (optimised across crates: half an hour or more on two cores)"
	@target=$$(realpath -m "$(TARGET)") && cd / && CARGO_TARGET_DIR="$$target" \
		"$(CURDIR)/bins/xtask/package/toolchain.sh" "$$target/toolchain" "$(GLIBC)" "$(CURDIR)/bins/xtask/build.sh" \
		--manifest-path "$(CURDIR)/Cargo.toml" --profile dist -p kontiki-cli -p kontiki-store-bin
	@KONTIKI="$(TARGET)/dist/kontiki" cargo xtask docs
	@rm -rf "$(TARGET)/dist/book" && cp -r "$(TARGET)/book" "$(TARGET)/dist/book"
	@bins/xtask/package/licences.sh >"$(TARGET)/dist/licences"
	@bins/xtask/package/pack.sh "$(TARGET)/dist" "$(TARGET)/dist"

images: build ## Assemble the example image in two versions
	@mkdir -p "$(IMAGES)"
	@for v in 1 2; do [ -f "$(IMAGES)/hello-$$v.tar" ] || \
		"$(KONTIKI)" image build-hello --name docker.io/library/kontiki-hello:$$v --version $$v "$(IMAGES)/hello-$$v.tar"; done

console: deps
	@bins/xtask/console.sh "$(KONTIKI_CONSOLE_FILES)"

deps: ## Install what the build needs (Debian, Ubuntu)
	@$(SETUP) build
