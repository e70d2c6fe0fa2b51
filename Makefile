# `make` lists the targets. After `make deps`, plain Cargo commands find RocksDB too.
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.PHONY: help deps build-deps console broker run cluster demo build check fix test console-test test-full proptest sim mutations activation-check acceptance chaos upgrade-test golden bench bench-scale fuzz api-fuzz doc image docker-test clean
.PHONY: bench-work-queues book deb deb-test chart-test e2e-full examples-test release-check


console := crates/admin/management/console
console_packages := $(console)/node_modules/.package-lock.json
console_tests := tests/console
console_test_packages := $(console_tests)/node_modules/.package-lock.json
# Directories are listed so that deleting a source file also triggers a build.
console_sources := $(filter-out %.rs %.toml,$(wildcard $(console)/*.*)) $(shell find $(console)/src ! -name '*.rs') $(wildcard docs/*.md docs/runbooks/*.md docs/images/*.svg) config/leveret.toml
target := $(abspath $(or $(CARGO_TARGET_DIR),target))

everyday := run test check fix cluster demo build
describe := awk -F ':.*\#\# ' '/^[a-z0-9-]+:.*\#\# / { printf "  %-18s %s\n", $$1, $$2 }'

help:
	@echo 'Everyday targets:'
	@for name in $(everyday); do grep "^$$name:" Makefile; done | $(describe)
	@printf '\nOther targets:\n'
	@grep -v $(everyday:%=-e ^%:) Makefile | $(describe)

deps: ## install missing build and test tools
	@scripts/deps.sh test

build-deps:
	@scripts/deps.sh build

console: $(console)/dist/index.html ## build the web console in crates/admin/management/console/dist, if its sources changed

%/node_modules/.package-lock.json: %/package-lock.json | build-deps
	cd $* && npm ci --include=dev --no-audit --no-fund
	@touch $@

$(console)/dist/index.html: $(console_packages) $(console_sources)
	cd $(console) && npm run build
	@touch $@

# With --workspace, dependencies get the same features as in the tests, so they are compiled once.
broker: build-deps console ## build leveret and leveretctl in target/debug
	cargo build --locked --workspace --bin leveret --bin leveretctl

run: broker ## start one node with data in ./data: make run ARGS='--set listeners.amqp=127.0.0.1:5673'
	exec $(target)/debug/leveret --set data_dir=data $(ARGS)

cluster: broker ## start three nodes in the foreground with data in ./data/{a,b,c}
	exec scripts/cluster.sh $(target)/debug/leveret $(ARGS)

demo: $(if $(LEVERET_BIN),,broker) ## start three nodes with temporary data and sample traffic, to look at the web console
	exec scripts/demo.sh $(or $(LEVERET_BIN),$(target)/debug/leveret)

build: build-deps console ## build fully optimised, self-contained binaries in target/release
	rocksdb=$$(scripts/rocksdb.sh source); env $$rocksdb cargo build --release --locked --bin leveret --bin leveretctl --bin leveret-perf
	@ls -lh $(target)/release/leveret{,ctl,-perf}

check: build-deps console $(console_test_packages) ## check formatting, lints, types and API documentation
	cargo fmt --all --check
	scripts/lint.sh
	scripts/mutations.sh --check
	cd $(console) && npm run check
	cd $(console_tests) && npm run check
	cargo clippy --workspace --all-targets --locked -- -D warnings
	RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --locked --quiet

fix: deps ## apply lint fixes, format the code, and regenerate config/leveret.toml and the types of the console
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all
	scripts/lint.sh --fix
	UPDATE=1 cargo test -p config -p features --tests reference_file
	UPDATE=1 cargo test -p management -p features --test api typescript

test: deps console $(console_test_packages) ## run all tests, or some: make test CRATE=e2e ARGS=failover
	scripts/test.sh "$(CRATE)" $(ARGS)
	$(if $(CRATE)$(ARGS),,$(MAKE) console-test ARGS="access messages" LEVERET_BIN=$(target)/debug/leveret)

console-test: deps $(if $(LEVERET_BIN),,broker) $(console_test_packages) ## test the web console in Chromium: make console-test ARGS='-g replay'
	cd $(console_tests) && LEVERET_BIN=$(abspath $(or $(LEVERET_BIN),$(target)/debug/leveret)) npm test -- $(ARGS)

examples-test: $(if $(LEVERET_BIN),,broker) ## run the Java and Go workers of docs/developers.md; installs their Debian packages
	scripts/apt-install.sh default-jdk-headless librabbitmq-client-java golang-go golang-github-rabbitmq-amqp091-go-dev
	python=$$(scripts/python.sh); \
		for language in java go; do "$$python" tests/python/workers.py $(or $(LEVERET_BIN),$(target)/debug/leveret) $$language; done

test-full: proptest console-test e2e-full ## run the property tests with fresh seeds, all browser tests, and the end-to-end tests at full scale

e2e-full: deps build broker $(console_test_packages) ## run the end-to-end tests at full scale against the release build
	CASES=full LEVERET_BIN=$(target)/release/leveret OTHER_BIN=$(target)/debug/leveret \
		cargo nextest run --locked -p e2e -p features --tests --profile full --run-ignored all $(ARGS)

proptest: deps ## run the property tests with fresh seeds: make proptest SCALE=100, or repeat one with SEED=17 SCALE=1
	scripts/proptest.sh

sim: build-deps ## simulate clusters under faults: make sim FIRST=0 SEEDS=200, or replay one with SEED=17
	cargo run --profile sim --locked -p sim -- $(if $(SEED),run $(SEED) --trace $(TRACE),sweep $(or $(FIRST),0) $(or $(SEEDS),200))

mutations: deps ## apply each patch in tests/mutations and check that a test fails: make mutations ONLY=pair
	scripts/mutations.sh $(ONLY)

activation-check: build-deps ## model-check journal activation with larger bounds
	cargo test --release --locked -p journal-activation --lib check -- --include-ignored --nocapture --test-threads 1

acceptance: build ## run one acceptance scenario: make acceptance SCENARIO=disk-reclaim
	ulimit -n hard; LEVERET_BIN=$(target)/release/leveret cargo run --release --locked --bin acceptance -- $(SCENARIO) $(ARGS)

chaos: ## kill, pause and partition three nodes under load: make chaos MINUTES=30 SEED=1
	$(MAKE) acceptance SCENARIO=chaos ARGS='$(or $(MINUTES),30) $(or $(SEED),1)'

upgrade-test: build-deps console ## upgrade three nodes under load from a release, and roll them back: make upgrade-test FROM=TAG
	cargo build --locked --workspace --bin leveret --bin leveretctl --bin acceptance
	old=$(or $(OLD_BIN),$$(scripts/build-release.sh $(or $(FROM),55b46098))); \
		LEVERET_BIN=$(target)/debug/leveret OLD_BIN=$$old $(target)/debug/acceptance upgrade

golden: build-deps ## write the golden archives of a new release into tests/golden
	cargo build --locked --workspace --bin leveret --bin leveretctl --bin write-golden
	LEVERET_BIN=$(target)/debug/leveret unshare --map-root-user --uts sh -c 'hostname localhost && exec $(target)/debug/write-golden'

bench: $(if $(LEVERET_BIN_DIR),,build) ## compare with another broker and write docs/benchmarks.md; see bench.sh for the variables
	scripts/bench.sh
	$(if $(filter 0,$(WORK_QUEUES)),,scripts/bench-work-queues.sh)

bench-work-queues: $(if $(LEVERET_BIN_DIR),,build) ## measure message groups and rate limits, and write their section of docs/benchmarks.md
	scripts/bench-work-queues.sh

bench-scale: $(if $(LEVERET_BIN_DIR),,build) ## measure many nodes, many queues and long backlogs: make bench-scale ONLY=backlog
	scripts/bench-scale.sh

fuzz: build-deps ## run the fuzzers: make fuzz TARGET=frames SECONDS_EACH=60
	scripts/fuzz.sh

api-fuzz: $(if $(LEVERET_BIN),,build) ## run Schemathesis against three nodes: make api-fuzz MINUTES=10
	"$$(scripts/python.sh schemathesis==4.32.5)" tests/python/api_fuzz.py $(or $(LEVERET_BIN),$(target)/release/leveret) $(or $(MINUTES),10)

doc: build-deps ## build the API documentation
	cargo doc --workspace --no-deps --locked

book: ## build the manual in target/book and check its links
	@command -v mdbook >/dev/null || cargo install --locked mdbook --version '^0.5'
	scripts/book.py $(target)/book

image: ## build the container image leveret:latest; see image.sh for the variables
	scripts/image.sh $(STAGE)

docker-test: image ## test the image and both Compose files with Docker (LEVERET_BIN_DIR skips the compile stage)
	scripts/image.sh perf
	python3 -uB tests/packages/docker_test.py

binaries = $(or $(LEVERET_BIN_DIR),$(target)/release)

deb: $(if $(LEVERET_BIN_DIR),,build) ## build the Debian package in target/debian
	scripts/deb.sh $(binaries) $(target)/debian

deb-test: $(if $(LEVERET_BIN_DIR),,build) ## lint the Debian package, and install and run it under systemd (needs root)
	scripts/package-test.sh deb $(binaries)

chart-test: $(if $(KUBECONFIG)$(LEVERET_BIN_DIR),,build) ## operate the Helm chart under load in KUBECONFIG, or in a private cluster (needs root): make chart-test ONLY=scale
	python=$$(scripts/python.sh PyYAML==6.0.2); \
		$(if $(KUBECONFIG),,scripts/package-test.sh chart $(binaries)) "$$python" -uB tests/packages/chart_test.py $(ONLY)

release-check: ## run every check of a release, or resume, and print a table: make release-check ONLY=fuzz
	@scripts/release-check.py $(target)/release-check $(ARGS)

clean: ## remove build output and ./data; the cached RocksDB library is kept
	cargo clean
	rm -rf data $(console)/dist $(console)/node_modules $(console_tests)/{node_modules,test-results}
