# Every target installs what it needs. Run make as a normal user with sudo, or as root.

SHELL := /bin/sh
TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
# Absolute, since tests run in their crate's folder.
BIN := $(abspath $(TARGET)/bin)
TEST_BIN := $(abspath $(TARGET)/test-bin)

# MESHWORK_SCHEDULES for a full run of the randomised tests. The default is a tenth of this.
FULL_SCHEDULES := 2000

export MESHWORK_TOOLS ?= $(HOME)/.cache/meshwork/tools
export PATH := $(MESHWORK_TOOLS)/nextest/bin:$(PATH)

# Namespaces, TUN devices and nftables need root. Builds always run as the calling user.
ROOT := scripts/as-root
HOST = $(shell rustc -vV | sed -n 's/^host: //p' | tr 'a-z-' 'A-Z_')
TEST_RUNNER = env CARGO_TARGET_$(HOST)_RUNNER=scripts/test-runner
# Lets sudo ask for a password first: tests cannot read the terminal.
NEXTEST = $(ROOT) true && MESHWORK_BIN=$(TEST_BIN) $(TEST_RUNNER) cargo nextest run --locked --workspace
# Arguments for cargo-nextest, such as TESTS=fail_closed. Profiles and groups are in .config/nextest.toml.
TESTS ?=
# $(call use_release,RELEASE,PROGRAMS) points the tests at released binaries.
use_release = earlier=$(or $(abspath $(MESHWORK_EARLIER)),$$(scripts/released binaries $(1) $(2))) && export MESHWORK_EARLIER="$$earlier"

.NOTPARALLEL:
.PHONY: check conformance docs test-build test-doc test-install test-names test-upgrade test-vm
.PHONY: setup build image deb demo test test-long test-k8s test-faults fuzz bench bench-micro bench-names scale lint clean

setup:
	@scripts/setup

# Builds optimised binaries into target/bin.
build: setup
	scripts/build release $(BIN)

# Builds the container image named in the manifest. Load it with `ctr -n k8s.io images import`.
image: build
	scripts/image $(BIN) $(TARGET)/meshwork-image.tar

# Builds a Debian package for plain hosts.
deb: build
	scripts/deb $(BIN) $(TARGET)/meshwork.deb

# Builds all artifacts for IMAGE=REGISTRY/REPOSITORY[:TAG]; see docs/development/releasing.md.
.PHONY: release push test-release
DIST = $(TARGET)/dist
PROFILE = release
release:
	@scripts/setup build release
	scripts/release build --image "$$IMAGE" --output "$(DIST)" --profile "$(PROFILE)" --architectures "$(ARCHITECTURES)" \
		--binaries $(BINARIES)

# Uploads the image that `make release` built.
push:
	@scripts/setup release
	scripts/release push --image "$$IMAGE" --output "$(DIST)"

# Builds a release from debug binaries, pushes it to a registry on loopback and runs what it pulls. Not part of CI.
TEST_IMAGE := 127.0.0.1:5000/test/meshwork:1.10
test-release:
	@scripts/setup registry
	COMPRESSION=none $(MAKE) release IMAGE=$(TEST_IMAGE) DIST=$(TARGET)/test-dist PROFILE=dev \
		ARCHITECTURES="$(or $(ARCHITECTURES),$(shell dpkg --print-architecture))"
	$(ROOT) env CARGO_TARGET_DIR=$(abspath $(TARGET)) unshare --net scripts/test-release $(TARGET)/test-dist $(TEST_IMAGE) dev

# Runs a small mesh in network namespaces.
demo:
	@scripts/setup demo
	cargo build --locked --profile demo --bins -p meshwork-router -p meshctl -p meshwork-cni -p meshwork-lab
	@$(ROOT) $(TARGET)/demo/meshlab demo

# Lint, and the tests that need no root.
check: lint test-names test-doc test-scripts
	cargo nextest run --locked --workspace --profile check $(TESTS)

test-build:
	@scripts/setup test
	cargo build --locked --workspace --bins --examples --tests
	scripts/build dev $(TEST_BIN)

test: test-build $(if $(TESTS),,test-doc)
	$(NEXTEST) $(TESTS)

# Rewrites the generated references in docs/reference. `make test` fails if they are out of date.
docs: test-build
	export MESHWORK_UPDATE_DOCS=1; $(NEXTEST) _reference_is_current

# Builds the manual as a searchable site in target/site/html.
.PHONY: site
site:
	@scripts/setup site
	scripts/check-links
	scripts/site $(MESHWORK_TOOLS)/mdbook/bin/mdbook $(TARGET)/site

# cargo-nextest does not run doctests.
test-doc:
	cargo test --locked --workspace --doc --quiet

# Checks that the tests named in testing/lab/faults.toml, .config/nextest.toml and the threat model exist.
test-names:
	@scripts/setup check
	scripts/faults check

# Tests .ci/run, the build cache and test-all with stubs.
.PHONY: test-scripts
test-scripts:
	python3 -B -m unittest discover --start-directory testing/scripts

# Installs and uninstalls on a real Kubernetes cluster of three nodes.
test-k8s: test-build
	@scripts/setup kubernetes
	$(NEXTEST) --profile k8s --run-ignored all $(TESTS)

# Runs upstream's network test suites on that cluster, or resumes a run; see docs/development/conformance.md. Not part of CI.
CONFORMANCE ?=
conformance: export MESHWORK_CONFORMANCE = $(CONFORMANCE)
# PROXY=meshwork removes kube-proxy and enables the service proxy.
conformance: export MESHWORK_CONFORMANCE_PROXY = $(PROXY)
conformance: test-build
	labs=$$(scripts/conformance --prepare $(CONFORMANCE)) && \
		$(NEXTEST) --profile conformance --run-ignored only --no-capture --no-fail-fast $$labs

# Adds the long scenarios, and runs randomised tests with all their schedules.
test-long: test-build
	@scripts/setup long
	export MESHWORK_SCHEDULES=$(FULL_SCHEDULES); $(NEXTEST) --profile long --run-ignored all $(TESTS)

# Runs the tests of testing/lab/faults.toml and checks their speed targets. Needs an idle machine.
test-faults: test-build
	@scripts/setup kubernetes
	$(ROOT) true && MESHWORK_BIN=$(TEST_BIN) $(TEST_RUNNER) scripts/faults run $(if $(FAULT),"$(FAULT)")

# Checks the promises under random features and faults. SOAK passes arguments to `meshlab soak`; see docs/development/soak.md.
SOAK ?= --schedules 150
.PHONY: soak test-soak
soak:
	@scripts/setup soak
	scripts/build dev $(TEST_BIN)
	mkdir -p .cache/soak
	$(call use_release,$(lastword $(RELEASES)),meshd mesh-npc) && \
		$(ROOT) $(TEST_BIN)/meshlab soak --earlier "$$earlier" $(SOAK)

# Shows that the soak test's oracle can fail, and replays the plans that have found faults.
test-soak: test-build
	$(call use_release,908e1de5,meshd mesh-npc) && $(NEXTEST) --run-ignored only -E 'test(/^soak::/)' $(TESTS)

# Runs each of RELEASES beside this build, and compares the Rust APIs.
RELEASES = $(shell scripts/released list)
.PHONY: test-api test-mixed test-takeover
test-upgrade: test-mixed test-api

# MESHWORK_EARLIER can name the binaries of one release. A module `before_COMMIT` has the tests for older releases only.
test-mixed: test-build
	$(if $(and $(MESHWORK_EARLIER),$(word 2,$(RELEASES))),$(error set RELEASES to the release in MESHWORK_EARLIER))
	status=0; for release in $(RELEASES); do \
		filter='test(compatibility::upgrade::)'; \
		for known in $$(scripts/released list); do \
			filter="$$filter - test(before_$$known::)"; [ $$known != $$release ] || break; \
		done; \
		$(call use_release,$$release,meshd meshctl mesh-npc) && \
			$(NEXTEST) --run-ignored only --no-capture -E "$$filter" $(TESTS) || status=1; \
	done; exit $$status

# The part of test-mixed that CI runs.
test-takeover: test-build
	$(call use_release,$(lastword $(RELEASES)),meshd meshctl) && \
		$(NEXTEST) --run-ignored only a_takeover_from_the_release_loses_no_encrypted_packet

test-api:
	@scripts/setup upgrade
	scripts/released api

# Installs the package in an emulated Debian 12 host; see docs/development/testing.md. Not part of CI.
VM_PROFILE ?= release
VM_KERNEL ?= 6.1
VM_NFT ?= 1.0.6
VM_BIN ?= $(TARGET)/vm-bin
test-vm:
	@scripts/setup vm
	$(if $(filter file,$(origin VM_BIN)),scripts/build $(VM_PROFILE) $(VM_BIN))
	mkdir -p .cache/vm
	COMPRESSION=none scripts/deb $(VM_BIN) .cache/vm/meshwork.deb
	$(ROOT) env MIRROR=$(MIRROR) testing/lab/vm/build-image .cache/vm
	$(ROOT) env VM_KERNEL=$(VM_KERNEL) VM_NFT=$(VM_NFT) testing/lab/vm/run .cache/vm .cache/vm/meshwork.deb $(VM_STEPS)

# Tests policy and source addresses behind kube-proxy. IPVS runs under QEMU.
PROXY_MODES ?= iptables nftables ipvs
.PHONY: test-kube-proxy test-nft
test-kube-proxy: build
	@scripts/setup vm apiserver
	$(if $(filter ipvs,$(PROXY_MODES)),testing/lab/vm/build-initramfs .cache/kube-proxy)
	for mode in $(PROXY_MODES); do \
		$(ROOT) testing/lab/vm/kube-proxy .cache/kube-proxy $(BIN) $(MESHWORK_TOOLS)/kubernetes/bin $$mode || exit; \
	done

# Tests the image's nft beside those of Debian 11 and 13.
test-nft: build
	$(ROOT) testing/lab/vm/nft-versions $(BIN) \
		$(foreach release,bullseye bookworm trixie,"$$(scripts/nft-bundle $(release) "$$(dpkg --print-architecture)")")

# Tests the page of `meshctl ui` in headless Chromium. SCREENSHOTS can name a directory for pictures. Not part of CI.
.PHONY: test-ui
test-ui:
	@scripts/setup ui
	scripts/build dev $(TEST_BIN)
	MESHCTL=$(TEST_BIN)/meshctl node meshctl/ui/tests/page.test.js

# Installs HEAD with `cargo install --git` and runs a mesh from the result.
test-install:
	@scripts/setup demo
	scripts/build dev $(TEST_BIN)
	scripts/test-install $(TEST_BIN)/meshlab

# Runs each parser under libFuzzer for FUZZ_SECONDS. `make test` replays the corpus.
FUZZ_SECONDS ?= 10
fuzz:
	@scripts/setup fuzz
	scripts/fuzz run $(FUZZ_SECONDS)

# Runs every suite, or those in SUITES, that has not passed at this commit. FRESH=1 also runs those that have.
SUITES := ci test-long test-faults test-upgrade test-conformance test-conformance-proxy test-vm test-kube-proxy test-nft \
	test-install test-release test-ui fuzz test-soak soak
.PHONY: ci test-all test-status list-suites test-conformance test-conformance-proxy
test-all:
	@scripts/suites $(if $(FRESH),rerun,run) $(SUITES)

# Prints the commit at which each suite last passed.
test-status:
	@scripts/suites status $(SUITES)

ci:
	.ci/run

# The nightly workflow starts one job for each.
list-suites:
	@echo $(SUITES)

# Without --fresh, `make conformance` would refuse the stored results of an earlier build.
test-conformance:
	$(MAKE) conformance CONFORMANCE=--fresh PROXY=kube-proxy

test-conformance-proxy:
	$(MAKE) conformance CONFORMANCE=--fresh PROXY=meshwork

# Benchmarks the datapath against other tunnels, which are installed as the calling user. BENCH passes arguments to
# `meshlab bench`, such as BENCH="--only tcp,ping --rounds 1". Only a full run updates the report.
BENCH ?=
bench: build
	$(BIN)/meshlab baselines --cache .cache
	$(ROOT) $(BIN)/meshlab bench --cache .cache $(if $(BENCH),$(BENCH),--results docs/development/results/RESULTS.md)
	$(if $(BENCH),,$(ROOT) $(BIN)/meshlab bench-load --results docs/development/results/LOAD.md)
	$(if $(BENCH),,$(ROOT) $(BIN)/meshlab bench-paths --results docs/development/results/PATHS.md)
	$(if $(BENCH),,$(ROOT) $(BIN)/meshlab churn --seconds 20)

# Compares native routing with plain routing on hosts without Meshwork.
.PHONY: bench-native
bench-native: build
	$(ROOT) $(BIN)/meshlab bench --native --rounds 15

# Compares the cost of each packet processing step with the recorded baseline.
bench-micro:
	scripts/micro

# Benchmarks the DNS server against CoreDNS and Unbound, with the records of a large cluster.
bench-names: build
	@scripts/setup names
	MESHWORK_BIN=$(BIN) $(TEST_RUNNER) cargo bench --locked -p meshwork-lab --bench names

# Compares a node's API server traffic and memory with the first release, at 1,000 Nodes and 30,000 Pods. Both are debug builds.
.PHONY: bench-watches
bench-watches:
	@scripts/setup build apiserver
	scripts/build dev $(TEST_BIN)
	$(call use_release,$(firstword $(RELEASES))) && \
		MESHWORK_BIN=$(TEST_BIN) $(TEST_RUNNER) cargo test --locked -p meshwork-lab --bench watches

# Compares the service proxy with kube-proxy's nftables mode at SERVICES Services. PROFILE=dev uses debug binaries.
SERVICES ?= 10000
.PHONY: bench-services
bench-services:
	@scripts/setup build apiserver
	scripts/build $(PROFILE) $(TARGET)/bench-bin
	MESHWORK_BENCH_SERVICES=$(SERVICES) MESHWORK_BIN=$(abspath $(TARGET)/bench-bin) $(TEST_RUNNER) \
		cargo test --locked --workspace --bench services

# Measures convergence and idle cost with 100 daemons on this machine.
scale: build
	$(ROOT) $(BIN)/meshlab scale $(SCALE)

# The release build links mesh-cni with musl, whose bindings lack some constants.
lint:
	@scripts/setup lint
	cargo fmt --all -- --check
	scripts/lint-scripts
	scripts/check-links
	$(MESHWORK_TOOLS)/deny/bin/cargo-deny --locked check bans licenses sources
	cargo clippy --locked --workspace --all-targets --features meshwork-tunnel/bench-internals -- -D warnings
	TARGET_CC=cc cargo check --locked -p meshwork-sys --target "$$(uname -m)-unknown-linux-musl"
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --document-private-items

clean:
	cargo clean
	rm -rf .cache
