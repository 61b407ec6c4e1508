# Shortcuts for cargo commands. `make help` lists the targets, each with the text after its `##`.

.PHONY: programs all shipped book animation deb dist test ci check-all planted mutants demo soak careless fuzz
.PHONY: partitions embedded compare capacity conversion slow churn loads conformance machines clean help

# The duration of each part of `make soak`: the three simulator modes, then real processes (see
# docs/internals/testing.md).
SOAK_SECONDS ?= 600
# How long `make fuzz` runs each target.
FUZZ_SECONDS ?= 60
# How many plans `make careless` runs.
SEEDS ?= 300

TARGET := $(or $(CARGO_TARGET_DIR),target)
ALL_PROGRAMS := kvstore kv_client kv_gateway kv_etcd
# Runs one of the benchmarks in etcd/benches, on the programs that `make shipped` has built.
SYSTEM_BENCH := cargo bench --profile dist --workspace --bench system --
# Downloads etcd, and puts it on the PATH of the command that follows.
WITH_ETCD := etcd=$$(.ci/fetch etcd) && PATH=$$etcd/bin:$$PATH

programs: ## Builds kvstore and kv_client in build/. This is the default.
	cargo build --release --bin kvstore --bin kv_client
	mkdir -p build
	install $(TARGET)/release/kvstore $(TARGET)/release/kv_client build/

all: ## Builds all four programs in build/.
	cargo build --release --workspace $(ALL_PROGRAMS:%=--bin %)
	mkdir -p build
	install $(ALL_PROGRAMS:%=$(TARGET)/release/%) build/

# Builds all four programs with link-time optimisation in target/dist, for the package and the
# comparisons with etcd.
shipped: ## Builds all four programs with link-time optimisation.
	cargo build --profile dist --workspace $(ALL_PROGRAMS:%=--bin %)

# Needs Python, and downloads mdBook unless it is on PATH.
book: ## Builds the documentation in build/book.
	docs/book/build

# Records the README's animation, docs/pictures/failover.gif. Needs the Debian packages chromium,
# chromium-driver and python3-pil.
animation: ## Records the README's animation.
	cargo build --profile test --bin kvstore
	docs/pictures/record $(TARGET)/debug/kvstore

# Builds build/kvstore_VERSION_ARCH.deb. Needs debhelper. See docs/operating/deploy/debian.md.
deb: shipped ## Builds the Debian package.
	mkdir -p build
	install $(ALL_PROGRAMS:%=$(TARGET)/dist/%) build/
	deploy/debian/build build build

# See "Make a release" in CONTRIBUTING.md.
dist: deb ## Builds the files of a release in build/dist.
	deploy/dist

# Runs the quick tests. `make test NAME=lease` instead runs every test with that in its name, even a
# slow one, and needs cargo-nextest.
test: ## Runs the quick tests, or every test that matches NAME=text.
	$(if $(NAME),tests/run $(NAME),cargo test)

ci: ## Runs the gate, which every change must pass.
	.ci/run

# Runs the long suite, which has everything that the gate leaves out. `make check-all PART=store`
# runs one part, and `make check-all PART=--help` lists them.
check-all: ## Runs the long suite, or one part of it with PART=name.
	.ci/check-all $(PART)

# Applies each patch in tests/tools/planted to a temporary tree, and checks that its test fails.
# `make planted NAME=figure_8` runs only one.
planted: ## Checks that the tests catch each planted bug.
	tests/tools/planted/run $(NAME)

# Runs the tests against the mutants of the files in tests/tools/mutants/scope.toml. See
# docs/internals/testing.md.
mutants: ## Runs the tests against mutants of the code.
	rm -f $(TARGET)/mutants/state.json
	tests/tools/mutants/run

demo: programs ## Runs the demo on the optimised programs.
	./build/kvstore demo

soak: ## Runs the simulator and real processes for a long time.
	SIM_JUDGE_SPEED=1 SIM_FROM=$$(date +%s) SIM_SECONDS=$(SOAK_SECONDS) cargo test --release --test simulation many -- --ignored --nocapture
	SIM_JUDGE_SPEED=1 SIM_FROM=$$(date +%s) SIM_SECONDS=$(SOAK_SECONDS) cargo test --release --workspace --test gateway_simulation many -- --nocapture
	SOAK_SECONDS=$(SOAK_SECONDS) cargo test --release --test soak under_long_load -- --nocapture

# Plays a careless operator on kv_etcd, with fresh seeds, and downloads etcd for it. SIM_FROM
# selects the first seed, STEPS replaces the generated steps, and PROGRAM tests another binary. See
# docs/internals/testing.md.
careless: ## Plays a careless operator on kv_etcd.
	cargo build --profile test --bin kvstore --bin kv_client
	$(WITH_ETCD) SIM_FROM=$${SIM_FROM:-$$(date +%s)000} CARELESS_SEEDS=$(SEEDS) \
		$(if $(STEPS),CARELESS_STEPS='$(STEPS)') $(if $(PROGRAM),CARELESS_PROGRAM='$(abspath $(PROGRAM))') \
		cargo test --workspace --test launch careless::fresh_seeds -- --nocapture

# Needs cargo-fuzz. The sanitizer is off because the crate has no unsafe code. RUSTC_BOOTSTRAP
# allows the unstable compiler flags that cargo-fuzz passes.
fuzz: ## Runs the fuzz targets.
	for folder in tests/tools/fuzz etcd/gateway/fuzz; do \
		for target in $$(cargo fuzz list --fuzz-dir $$folder); do \
			RUSTC_BOOTSTRAP=1 cargo fuzz run --fuzz-dir $$folder -s none $$target -- -max_total_time=$(FUZZ_SECONDS) || exit 1; \
		done; \
	done

# Measures the failover after the leader's links are cut. `cargo bench` measures the other
# failovers. See docs/internals/failover.md.
partitions: ## Measures the failover after the leader's links are cut.
	cargo bench --bench partitions -- $(OPTIONS)

# Needs the Debian packages cmake and libsqlite3-dev, for Hiqlite. See docs/performance.md.
embedded: ## Compares an embedded cluster with Hiqlite.
	cargo run --locked --release --manifest-path benches/embedded/Cargo.toml --target-dir target/embedded

# Runs etcd's Go client against etcd, kvstore behind kv_gateway, and kv_etcd, and plots a leader
# kill. Needs the Debian packages golang-go, golang-etcd-server-dev, nghttp2-client,
# nghttp2-server and python3-matplotlib, and downloads etcd.
compare: shipped ## Compares throughput and failovers with etcd.
	$(WITH_ETCD) $(SYSTEM_BENCH) gateway --etcd-kills 10 --rounds 8
	$(WITH_ETCD) $(SYSTEM_BENCH) gateway --kv-etcd --etcd-kills 10 --rounds 8
	python3 etcd/benches/plot.py docs/plots/leader-kill.jsonl

# Measures memory, pauses and recovery with 1 GiB of data, on kvstore and then on etcd, which it
# downloads. `make capacity OPTIONS=--help` lists the steps and sizes. See docs/performance.md.
capacity: shipped ## Compares memory, pauses and recovery with etcd, at 1 GiB of data.
	$(WITH_ETCD) $(SYSTEM_BENCH) capacity $(OPTIONS)

# Compares the pause of a conversion with that of a restart of etcd, which it downloads, at 10 MiB,
# 100 MiB and 1 GiB. `make conversion OPTIONS=--help` lists the options. See docs/performance.md.
conversion: shipped ## Compares a conversion's pause with a restart of etcd.
	$(WITH_ETCD) $(SYSTEM_BENCH) conversion $(OPTIONS)

# Compares kvstore with etcd, which it downloads, on slow disks, paused hosts and slow links.
# `make slow OPTIONS=--help` lists the rows. See docs/performance.md.
slow: shipped ## Compares kvstore with etcd on slow disks and links.
	$(WITH_ETCD) $(SYSTEM_BENCH) slow $(OPTIONS)

# Checks for two hours that the memory of kv_etcd stops growing under a churn of connections,
# watches and leases. `make churn OPTIONS=--help` lists the options. See docs/performance.md.
churn: shipped ## Checks for two hours that the memory of kv_etcd stops growing.
	$(SYSTEM_BENCH) churn $(OPTIONS)

# Runs the loads of large users on kv_etcd and on etcd, which it downloads. Needs the Debian packages
# golang-go and golang-etcd-server-dev. `make loads OPTIONS=--help` lists the loads and the options.
# See docs/performance.md.
loads: shipped ## Runs the loads of large users on kv_etcd and on etcd.
	$(WITH_ETCD) $(SYSTEM_BENCH) loads $(OPTIONS)

# Runs the test suites of Kubernetes' storage layer, etcd's Go client and the crate etcd-client
# against kv_gateway. Runs that of the Go client and etcd's end-to-end tests against kv_etcd. Without
# NAME, it then moves 100,000 keys from etcd and back. `make conformance BINARIES=target/debug` uses
# binaries that are already built. See docs/internals/testing.md. `make conformance ETCD_3_6=FOLDER`
# first converts the data of etcd 3.6 in that folder.
conformance: $(if $(BINARIES),,all) ## Runs the test suites of etcd, Kubernetes and etcd-client.
	$(if $(ETCD_3_6),etcd/conformance/etcd-3.6 $(ETCD_3_6),@echo "ETCD_3_6 is not set, so no data of etcd 3.6 is converted")
	etcd/conformance/run $(NAME)
	$(if $(NAME),,SNAPSHOT_KEYS=100000 tests/run move_from_etcd_and_back)

# Builds the package and the image, boots machines with systemd and kubelets, and runs the guides'
# commands on them. Needs root. `make machines NAME=debian` runs one part, and
# `make machines OPTIONS=--help` lists the others.
machines: $(if $(BINARIES),,all) ## Runs the guides' commands on booted machines.
	tests/tools/machines/run $(if $(BINARIES),--binaries $(BINARIES)) $(OPTIONS) $(NAME)

clean: ## Deletes all builds.
	rm -rf build
	cargo clean

help: ## Lists these targets.
	@awk -F ':.*## ' '/^[a-z-]+:/ { printf "  make %-12s %s\n", $$1, $$2 }' Makefile
