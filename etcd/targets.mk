# The targets that need etcd's front. The Makefile includes them, so run them from the root of the
# repository.

.PHONY: all shipped careless compare compare-python capacity conversion slow churn loads conformance

# How many plans `make careless` runs.
SEEDS ?= 300

ALL_PROGRAMS := kvstore kv_client kv_gateway kv_etcd
# Runs one of the benchmarks in etcd/benches, on the programs that `make shipped` has built.
SYSTEM_BENCH := cargo bench --profile dist --workspace --bench system --
# Downloads etcd, and puts it on the PATH of the command that follows.
WITH_ETCD := etcd=$$(.ci/fetch etcd) && PATH=$$etcd/bin:$$PATH

all: ## Builds all four programs in build/.
	cargo build --release --workspace $(ALL_PROGRAMS:%=--bin %)
	mkdir -p build
	install $(ALL_PROGRAMS:%=$(TARGET)/release/%) build/

# Builds all four programs with link-time optimisation in target/dist, for the package and the
# comparisons with etcd.
shipped: ## Builds all four programs with link-time optimisation.
	cargo build --profile dist --workspace $(ALL_PROGRAMS:%=--bin %)

# Plays a careless operator on kv_etcd, with fresh seeds, and downloads etcd for it. SIM_FROM
# selects the first seed, STEPS replaces the generated steps, and PROGRAM tests another binary. See
# docs/internals/testing.md.
careless: ## Plays a careless operator on kv_etcd.
	cargo build --profile test --bin kvstore --bin kv_client
	$(WITH_ETCD) SIM_FROM=$${SIM_FROM:-$$(date +%s)000} CARELESS_SEEDS=$(SEEDS) \
		$(if $(STEPS),CARELESS_STEPS='$(STEPS)') $(if $(PROGRAM),CARELESS_PROGRAM='$(abspath $(PROGRAM))') \
		cargo test --workspace --test launch careless::fresh_seeds -- --nocapture

# Runs etcd's Go client against etcd, kvstore behind kv_gateway, and kv_etcd, and plots a leader
# kill. Needs the Debian packages golang-go, golang-etcd-server-dev, nghttp2-client,
# nghttp2-server and python3-matplotlib, and downloads etcd.
compare: shipped ## Compares throughput and failovers with etcd.
	$(WITH_ETCD) $(SYSTEM_BENCH) gateway --etcd-kills 10 --rounds 8
	$(WITH_ETCD) $(SYSTEM_BENCH) gateway --kv-etcd --etcd-kills 10 --rounds 8
	python3 etcd/benches/plot.py docs/plots/leader-kill.jsonl

# Compares the Python package with etcd's clients for Python, on three members of each. It downloads
# etcd. `make compare-python OPTIONS=--help` lists the options. -P keeps the source folder from
# hiding the installed package.
compare-python: shipped ## Compares the Python package with etcd's clients.
	python/environment $(TARGET)/python-bench bench
	$(TARGET)/python-bench/bin/pip install --quiet ./python
	$(WITH_ETCD) $(TARGET)/python-bench/bin/python -P python/benchmark.py --programs $(TARGET)/dist $(OPTIONS)

# Measures memory, pauses and recovery with 1 GiB of data, on kvstore and then on etcd, which it
# downloads. `make capacity OPTIONS=--help` lists the steps and sizes. See etcd/docs/performance.md.
capacity: shipped ## Compares memory, pauses and recovery with etcd, at 1 GiB of data.
	$(WITH_ETCD) $(SYSTEM_BENCH) capacity $(OPTIONS)

# Compares the pause of a conversion with that of a restart of etcd, which it downloads, at 10 MiB,
# 100 MiB and 1 GiB. `make conversion OPTIONS=--help` lists the options. See etcd/docs/performance.md.
conversion: shipped ## Compares a conversion's pause with a restart of etcd.
	$(WITH_ETCD) $(SYSTEM_BENCH) conversion $(OPTIONS)

# Compares kvstore with etcd, which it downloads, on slow disks, paused hosts and slow links.
# `make slow OPTIONS=--help` lists the rows. See etcd/docs/performance.md.
slow: shipped ## Compares kvstore with etcd on slow disks and links.
	$(WITH_ETCD) $(SYSTEM_BENCH) slow $(OPTIONS)

# Checks for two hours that the memory of kv_etcd stops growing under a churn of connections,
# watches and leases. `make churn OPTIONS=--help` lists the options. See etcd/docs/performance.md.
churn: shipped ## Checks for two hours that the memory of kv_etcd stops growing.
	$(SYSTEM_BENCH) churn $(OPTIONS)

# Runs the loads of large users on kv_etcd and on etcd, which it downloads. Needs the Debian packages
# golang-go and golang-etcd-server-dev. `make loads OPTIONS=--help` lists the loads and the options.
# See etcd/docs/performance.md.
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
