# Shortcuts for cargo commands. `make help` lists the targets, each with the text after its `##`.

.PHONY: programs book animation test ci check-all planted mutants demo soak fuzz partitions embedded clean help

# The duration of each part of `make soak`: the three simulator modes, then real processes (see
# docs/internals/testing.md).
SOAK_SECONDS ?= 600
# How long `make fuzz` runs each target.
FUZZ_SECONDS ?= 60

TARGET := $(or $(CARGO_TARGET_DIR),target)

programs: ## Builds kvstore and kv_client in build/. This is the default.
	cargo build --release --bin kvstore --bin kv_client
	mkdir -p build
	install $(TARGET)/release/kvstore $(TARGET)/release/kv_client build/

# Needs Python, and downloads mdBook unless it is on PATH.
book: ## Builds the documentation in build/book.
	docs/book/build

# Records the README's animation, docs/pictures/failover.gif. Needs the Debian packages chromium,
# chromium-driver and python3-pil.
animation: ## Records the README's animation.
	cargo build --profile test --bin kvstore
	docs/pictures/record $(TARGET)/debug/kvstore

# Runs the quick tests. `make test NAME=lease` instead runs every test with that in its name, even a
# slow one, and needs cargo-nextest.
test: ## Runs the quick tests, or every test that matches NAME=text.
	$(if $(NAME),tests/run $(NAME),cargo test)

ci: ## Runs the gate, which every change must pass.
	.ci/run

# Runs the parts of the long suite that have not passed on this commit. `make check-all PART=store`
# runs one part, PART=--help lists them, and PART=--status prints their results.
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

# Needs the Debian packages cmake and libsqlite3-dev, for Hiqlite. See docs/reference/performance.md.
embedded: ## Compares an embedded cluster with Hiqlite.
	cargo run --locked --release --manifest-path benches/embedded/Cargo.toml --target-dir target/embedded

clean: ## Deletes all builds.
	rm -rf build
	cargo clean

help: ## Lists these targets.
	@awk -F ':.*## ' '/^[a-z-]+:/ { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

include deploy/targets.mk etcd/targets.mk
