# Shortcuts for cargo commands. `make` builds kvstore, kv_client, kv_gateway and kv_etcd in build/.

.PHONY: all book animation deb dist test test-all test-loops planted mutants demo soak careless fuzz partitions compare capacity conversion slow churn loads conformance machines ci clean

# The duration of each part of `make soak`: the three simulator modes, then real processes (see
# docs/internals/testing.md).
SOAK_SECONDS ?= 600
# How long `make fuzz` runs each target.
FUZZ_SECONDS ?= 60
# How many plans `make careless` runs.
SEEDS ?= 300

all:
	cargo build --release
	mkdir -p build
	install target/release/kvstore target/release/kv_client target/release/kv_gateway target/release/kv_etcd build/

# Builds the documentation in build/book. Needs Python, and downloads mdBook unless it is on PATH.
book:
	docs/book/build

# Records the README's animation, docs/pictures/failover.gif. Needs the Debian packages chromium,
# chromium-driver and python3-pil.
animation:
	cargo build --bin kvstore
	docs/pictures/record $${CARGO_TARGET_DIR:-target}/debug/kvstore

# Builds build/kvstore_VERSION_ARCH.deb. Needs debhelper. See docs/operating/deploy/debian.md.
deb: all
	deploy/debian/build build build

# Builds the files of a release in build/dist. See "Make a release" in CONTRIBUTING.md.
dist: deb
	deploy/dist

test:
	cargo test

# Also runs the slow tests, in parallel. Needs cargo-nextest. `make test-all NAME=moving` runs the
# tests with that in their name.
test-all:
	tests/run $(NAME)

# Runs the tests of both gateways with three event loops. `kv_etcd` would choose one on two cores.
test-loops:
	KVSTORE_GATEWAY_LOOPS=3 ETCD_GATEWAY_LOOPS=3 tests/run -E 'binary(/^(gateway|etcdctl|launch)$$/)' $(NAME)

# Applies each patch in tests/tools/planted to a temporary tree, and checks that its test fails.
# `make planted NAME=figure_8` runs only one.
planted:
	tests/tools/planted/run $(NAME)

# Runs the tests against the mutants of the files in tests/tools/mutants/scope.toml. See
# docs/internals/testing.md.
mutants:
	rm -f $${CARGO_TARGET_DIR:-target}/mutants/state.json
	tests/tools/mutants/run

demo: all
	./build/kvstore demo

soak:
	SIM_JUDGE_SPEED=1 SIM_FROM=$$(date +%s) SIM_SECONDS=$(SOAK_SECONDS) cargo test --release --test simulation many -- --ignored --nocapture
	SOAK_SECONDS=$(SOAK_SECONDS) cargo test --release --test soak under_long_load -- --nocapture

# Plays a careless operator on kv_etcd, with fresh seeds, and downloads etcd for it. SIM_FROM
# selects the first seed, STEPS replaces the generated steps, and PROGRAM tests another binary. See
# docs/internals/testing.md.
careless:
	etcd=$$(.ci/fetch etcd) && PATH=$$etcd/bin:$$PATH SIM_FROM=$${SIM_FROM:-$$(date +%s)000} CARELESS_SEEDS=$(SEEDS) \
		$(if $(STEPS),CARELESS_STEPS='$(STEPS)') $(if $(PROGRAM),CARELESS_PROGRAM='$(abspath $(PROGRAM))') \
		cargo test --test launch careless::fresh_seeds -- --nocapture

# Needs cargo-fuzz. The sanitizer is off because the crate has no unsafe code. RUSTC_BOOTSTRAP
# allows the unstable compiler flags that cargo-fuzz passes.
fuzz:
	for target in $$(cargo fuzz list); do \
		RUSTC_BOOTSTRAP=1 cargo fuzz run -s none $$target -- -max_total_time=$(FUZZ_SECONDS) || exit 1; \
	done

# Measures the failover after the leader's links are cut. `cargo bench` measures the other
# failovers. See docs/internals/failover.md.
partitions:
	cargo bench --bench system -- partitions $(OPTIONS)

# Runs etcd's Go client against etcd, kvstore behind kv_gateway, and kv_etcd, and plots a leader
# kill. Needs the Debian packages golang-go, golang-etcd-server-dev, nghttp2-client,
# nghttp2-server and python3-matplotlib, and downloads etcd. Naming the bench in the first command
# gives both commands the same features, so that nothing is compiled twice.
compare:
	cargo build --release --bin kv_client --bin kv_gateway --bin kv_etcd --bench system
	etcd=$$(.ci/fetch etcd) && PATH=$$etcd/bin:$$PATH cargo bench --bench system -- gateway --etcd-kills 10 --rounds 8
	etcd=$$(.ci/fetch etcd) && PATH=$$etcd/bin:$$PATH cargo bench --bench system -- gateway --kv-etcd --etcd-kills 10 --rounds 8
	python3 etcd/benches/plot.py docs/plots/leader-kill.jsonl

# Measures memory, pauses and recovery with 1 GiB of data, on kvstore and then on etcd, which it
# downloads. `make capacity OPTIONS=--help` lists the steps and sizes. See docs/performance.md.
capacity:
	cargo build --release --bin kv_gateway --bench system
	etcd=$$(.ci/fetch etcd) && PATH=$$etcd/bin:$$PATH cargo bench --bench system -- capacity $(OPTIONS)

# Compares the pause of a conversion with that of a restart of etcd, which it downloads, at 10 MiB,
# 100 MiB and 1 GiB. `make conversion OPTIONS=--help` lists the options. See docs/performance.md.
conversion:
	cargo build --release --bin kv_etcd --bench system
	etcd=$$(.ci/fetch etcd) && PATH=$$etcd/bin:$$PATH cargo bench --bench system -- conversion $(OPTIONS)

# Compares kvstore with etcd, which it downloads, on slow disks, paused hosts and slow links.
# `make slow OPTIONS=--help` lists the rows. See docs/performance.md.
slow:
	cargo build --release --bin kv_gateway --bench system
	etcd=$$(.ci/fetch etcd) && PATH=$$etcd/bin:$$PATH cargo bench --bench system -- slow $(OPTIONS)

# Checks for two hours that the memory of kv_etcd stops growing under a churn of connections,
# watches and leases. `make churn OPTIONS=--help` lists the options. See docs/performance.md.
churn:
	cargo build --release --bin kv_etcd --bench system
	cargo bench --bench system -- churn $(OPTIONS)

# Runs the loads of large users on kv_etcd and on etcd, which it downloads. Needs the Debian packages
# golang-go and golang-etcd-server-dev. `make loads OPTIONS=--help` lists the loads and the options.
# See docs/performance.md.
loads:
	cargo build --release --bin kv_etcd --bench system
	etcd=$$(.ci/fetch etcd) && PATH=$$etcd/bin:$$PATH cargo bench --bench system -- loads $(OPTIONS)

# Runs the test suites of Kubernetes' storage layer, etcd's Go client and the crate etcd-client
# against kv_gateway. Runs that of the Go client and etcd's end-to-end tests against kv_etcd. Without
# NAME, it then moves 100,000 keys from etcd and back. `make conformance BINARIES=target/debug` uses
# binaries that are already built. See docs/internals/testing.md. `make conformance ETCD_3_6=FOLDER`
# first converts the data of etcd 3.6 in that folder.
conformance: $(if $(BINARIES),,all)
	$(if $(ETCD_3_6),etcd/conformance/etcd-3.6 $(ETCD_3_6),@echo "ETCD_3_6 is not set, so no data of etcd 3.6 is converted")
	etcd/conformance/run $(NAME)
	$(if $(NAME),,SNAPSHOT_KEYS=100000 tests/run move_from_etcd_and_back)

# Builds the package and the image, boots machines with systemd and kubelets, and runs the guides'
# commands on them. Needs root. `make machines NAME=debian` runs one part, and
# `make machines OPTIONS=--help` lists the others.
machines: $(if $(BINARIES),,all)
	tests/tools/machines/run $(if $(BINARIES),--binaries $(BINARIES)) $(OPTIONS) $(NAME)

ci:
	.ci/run

clean:
	rm -rf build
	cargo clean
