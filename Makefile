# Start with `make up` or `make test`. `make help` lists all targets.

TARGET   := $(abspath $(or $(CARGO_TARGET_DIR),target))
KONTIKI  := $(TARGET)/quick/kontiki
DATA_DIR ?= $(CURDIR)/.kontiki
IMAGES   := $(TARGET)/images
DIST     := $(TARGET)/dist
PACKAGE  := $(CURDIR)/bins/xtask/package
# Minimum glibc version of release binaries (Debian 10, RHEL 8). Leave empty to use the host's.
GLIBC    ?= 2.28
# The minisign secret key that signs a release. The default is generated on first use.
SIGNING_KEY ?= $(TARGET)/development.key
SUDO     := $(if $(filter 0,$(shell id -u)),,$(shell command -v sudo))
SETUP    := bins/xtask/setup.sh "$(TARGET)/peers"
# Links the prebuilt RocksDB. `make dist` compiles it in, because its binaries run on other machines.
ROCKSDB  := . bins/xtask/rocksdb.sh &&
KUBECTL  := $(shell command -v kubectl)
# The tools that setup.sh installs. Debian keeps ip, nft and mkfs.ext4 in sbin.
export KONTIKI_PEERS := $(TARGET)/peers/usr/bin
export PATH := $(KONTIKI_PEERS):$(PATH):/usr/sbin:/sbin
# Web console assets, which are embedded in the binary.
export KONTIKI_CONSOLE_FILES := $(TARGET)/console

.PHONY: help up down status test check nightly nightly-parts parity-up parity parity-down coverage soak docs build release dist dist-build dist-pack dist-image images console deps

help: ## Show this help
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/  make \1\t\2/' | expand -t 23

up: build images ## Install dependencies, build, and start a local cluster
	@$(SUDO) "$(KONTIKI)" up --data-dir "$(DATA_DIR)" --image "$(IMAGES)/hello-1.tar" --image "$(IMAGES)/hello-2.tar"
	@$(if $(SUDO),$(SUDO) chown $$(id -u) "$(DATA_DIR)/kubeconfig" && $(SUDO) chmod 755 "$(DATA_DIR)",true)
	@[ -n "$(KUBECTL)" ] || echo 'To use kubectl: export PATH=$(KONTIKI_PEERS):$$PATH'

down: ## Stop the local cluster and remove its containers, networks and mounts
	@$(SUDO) "$(KONTIKI)" down --data-dir "$(DATA_DIR)"

status: ## Show the status of the local cluster
	@$(SUDO) "$(KONTIKI)" status --data-dir "$(DATA_DIR)"

test: console ## Run unit tests, simulations and end-to-end tests
	@$(SETUP) test
	@$(ROCKSDB) cargo xtask verify test

check: build ## Check formatting, lints, documentation, licenses and packaging
	@$(SETUP) check book
	@$(ROCKSDB) cargo xtask verify check $(if $(ONLY),--only $(ONLY))

nightly: console ## Run every test that `make test` omits, or PART=NAME
	@$(ROCKSDB) cargo xtask nightly $(PART) $(if $(SEED),--seed $(SEED))

nightly-parts: ## List the parts of `make nightly`
	@cargo xtask nightly --list

# sudo clears the environment.
PARITY = $(SUDO) env $(foreach name,CARGO_TARGET_DIR KONTIKI KONTIKI_REFERENCE KONTIKI_PEERS KONTIKI_PARITY_DIR,\
	$(name)="$($(name))") tests/parity/parity
SIDES  = $(if $(SIDE),--side $(SIDE))

parity-up: build ## Start Kontiki and an upstream reference for `make parity`, or only SIDE=ours|reference
	@$(SETUP) containerd parity
	@$(PARITY) up $(SIDES)

parity: ## Run the cases of tests/parity on both, or those that match CASE=PATTERN
	@$(PARITY) run $(SIDES) '$(CASE)'

parity-down: ## Stop both, and remove their files
	@$(PARITY) down $(SIDES)

coverage: export RUSTC_WORKSPACE_WRAPPER := $(CURDIR)/bins/xtask/rustc-for-coverage.sh
# Outside the target directory, which processes that run as other users may be unable to reach.
coverage: export KONTIKI_COVERAGE := /var/tmp/kontiki-coverage
coverage: console ## Measure the coverage of all tests, or of PART="test NAME"
	@$(SETUP) test coverage
	@$(ROCKSDB) cargo xtask coverage $(PART) $(if $(APPEND),--append)

soak: console ## Test with random seeds and faults for an hour, or MINUTES=N
	@$(SETUP) test machines
	@$(ROCKSDB) cargo xtask soak $(if $(MINUTES),--minutes $(MINUTES)) $(if $(BINARIES),--binaries "$(BINARIES)")

docs: build ## Build the book in target/book
	@$(SETUP) book
	@$(ROCKSDB) cargo xtask docs

build: console ## Build target/quick/kontiki, in which only the request path is optimized
	@$(ROCKSDB) bins/xtask/build.sh --profile quick -p kontiki-cli

release: console ## Build target/release/kontiki, fully optimized
	@$(ROCKSDB) bins/xtask/build.sh --release -p kontiki-cli

dist: $(SIGNING_KEY) dist-build ## Build the signed archive, packages and SBOM in target/dist
	@$(MAKE) --no-print-directory dist-pack

# Cargo runs outside the repository, so that .cargo/config.toml does not apply.
dist-build: deps
	@$(SETUP) dist book
	@bins/xtask/console.sh "$(KONTIKI_CONSOLE_FILES)" --required
	@mkdir -p "$(DIST)" && "$(PACKAGE)/dependencies.sh" "$(DIST)"
	@echo "building RocksDB and the optimized binaries, which takes up to three hours on two cores"
	@target=$$(realpath -m "$(TARGET)") && cd / && CARGO_TARGET_DIR="$$target" \
		"$(PACKAGE)/toolchain.sh" "$$target/toolchain" "$(GLIBC)" "$(CURDIR)/bins/xtask/build.sh" \
		--locked --manifest-path "$(CURDIR)/Cargo.toml" --profile dist -p kontiki-cli -p kontiki-store-bin
	@"$(PACKAGE)/check-linkage.sh" "$(GLIBC)" "$(DIST)/kontiki" "$(DIST)/kontiki-store"
	@"$(PACKAGE)/completions.sh" "$(DIST)"
	@$(ROCKSDB) KONTIKI="$(DIST)/kontiki" cargo xtask docs
	@rm -rf "$(DIST)/book" && cp -r "$(TARGET)/book" "$(DIST)/book"

# A separate target, so that the signing key can be absent during compilation.
dist-pack: $(SIGNING_KEY)
	@"$(PACKAGE)/pack.sh" "$(DIST)" "$(DIST)" "$(SIGNING_KEY)"

dist-image: $(SIGNING_KEY) ## Build the OCI image from the output of `make dist` (requires Podman)
	@archive=$$(ls "$(DIST)"/kontiki-*-linux-*.tar.gz) && version=$${archive##*/kontiki-} && \
		image=localhost/kontiki:$${version%-linux-*} && \
		ENGINE=podman "$(PACKAGE)/container/build.sh" "$$archive" --tag "$$image" $(IMAGE_FLAGS) && \
		podman save --format oci-archive --output "$${archive%.tar.gz}.oci.tar" "$$image"
	@"$(PACKAGE)/sign.sh" "$(DIST)" "$(SIGNING_KEY)"

$(TARGET)/development.key:
	@$(SETUP) dist
	@minisign -G -W -f -s "$@" -p "$@.pub" >/dev/null
	@echo "SIGNING_KEY is not set: generated a development key. Its public key is in $@.pub"

images: build ## Build two versions of the example image
	@mkdir -p "$(IMAGES)"
	@for v in 1 2; do [ -f "$(IMAGES)/hello-$$v.tar" ] || \
		"$(KONTIKI)" image build-hello --name docker.io/library/kontiki-hello:$$v --page-version $$v "$(IMAGES)/hello-$$v.tar"; done

console: deps
	@bins/xtask/console.sh "$(KONTIKI_CONSOLE_FILES)"

deps: ## Install build dependencies (Debian, Ubuntu)
	@$(SETUP) build
