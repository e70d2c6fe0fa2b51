# `make` lists the targets. After `make deps`, plain Cargo commands find RocksDB too.
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.PHONY: help deps build-deps console broker run cluster demo build check fix test examples-test test-full
.PHONY: sim mutations acceptance upgrade-test golden bench fuzz api-fuzz book image deb package-test release-check clean

console := crates/admin/management/console
console_packages := $(console)/node_modules/.package-lock.json
console_tests := tests/console
console_test_packages := $(console_tests)/node_modules/.package-lock.json
# Directories are listed so that deleting a source file also triggers a build.
console_sources := $(filter-out %.rs %.toml,$(wildcard $(console)/*.*)) $(shell find $(console)/src ! -name '*.rs') $(wildcard docs/*.md docs/runbooks/*.md docs/images/*.svg) config/leveret.toml
target := $(abspath $(or $(CARGO_TARGET_DIR),target))

binaries = $(or $(LEVERET_BIN_DIR),$(target)/release)

# SUITE selects parts of these targets. It is checked here, so that a mistake does not cost a build.
test-full.suites := properties console e2e activation
bench.suites := compare features work-queues scale
package-test.suites := deb docker chart
$(foreach goal,$(MAKECMDGOALS),$(if $($(goal).suites),$(if $(filter-out $($(goal).suites),$(SUITE)),\
	$(error the suites of $(goal) are: $($(goal).suites)))))
# $(call selected,SUITES,DEFAULTS) is empty unless one of SUITES is to run.
selected = $(filter $1,$(or $(SUITE),$2))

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
	scripts/mutations.py --check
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
	$(if $(CRATE)$(ARGS),,cd $(console_tests) && LEVERET_BIN=$(target)/debug/leveret npm test -- access messages)

examples-test: $(if $(LEVERET_BIN),,broker) ## run the Java and Go workers of docs/developers.md; installs their Debian packages
	scripts/apt-install.sh default-jdk-headless librabbitmq-client-java golang-go golang-github-rabbitmq-amqp091-go-dev
	python=$$(scripts/python.sh); \
		for language in java go; do "$$python" tests/python/workers.py $(or $(LEVERET_BIN),$(target)/debug/leveret) $$language; done

full = $(call selected,$1,$(test-full.suites))
test-full: $(if $(call full,e2e),build broker) $(if $(call full,console),$(if $(LEVERET_BIN),,broker))
test-full: deps $(if $(call full,console e2e),$(console_test_packages)) ## run the slow tests, or one SUITE: properties, console, e2e or activation
ifneq ($(call full,properties),)
	scripts/proptest.sh
endif
ifneq ($(call full,console),)
	cd $(console_tests) && LEVERET_BIN=$(abspath $(or $(LEVERET_BIN),$(target)/debug/leveret)) npm test -- $(ARGS)
endif
ifneq ($(call full,e2e),)
	CASES=full LEVERET_BIN=$(target)/release/leveret OTHER_BIN=$(target)/debug/leveret \
		cargo nextest run --locked -p e2e -p features --tests --profile full --run-ignored all $(ARGS)
endif
ifneq ($(call full,activation),)
	cargo test --release --locked -p journal-activation --lib check -- --include-ignored --nocapture --test-threads 1
endif

sim: build-deps ## simulate clusters under faults: make sim FIRST=0 SEEDS=200, or replay one with SEED=17
	cargo run --profile sim --locked -p sim -- $(if $(SEED),run $(SEED) --trace $(TRACE),sweep $(or $(FIRST),0) $(or $(SEEDS),200))

mutations: deps console ## check that a test fails with each patch in tests/mutations: make mutations ONLY=pair
	scripts/mutations.py $(ONLY)

acceptance: build ## run one acceptance scenario: make acceptance SCENARIO=disk-reclaim
	ulimit -n hard; LEVERET_BIN=$(target)/release/leveret cargo run --release --locked --bin acceptance -- $(SCENARIO) $(ARGS)

upgrade-test: build-deps console ## upgrade three nodes under load from a release, and roll them back: make upgrade-test FROM=TAG
	cargo build --locked --workspace --bin leveret --bin leveretctl --bin acceptance
	old=$(or $(OLD_BIN),$$(scripts/build-release.sh $(or $(FROM),55b46098))); \
		LEVERET_BIN=$(target)/debug/leveret OLD_BIN=$$old $(target)/debug/acceptance upgrade

golden: build-deps ## write the golden archives of a new release into tests/golden
	cargo build --locked --workspace --bin leveret --bin leveretctl --bin write-golden
	LEVERET_BIN=$(target)/debug/leveret unshare --map-root-user --uts sh -c 'hostname localhost && exec $(target)/debug/write-golden'

bench: $(if $(LEVERET_BIN_DIR),,build) ## write docs/benchmarks.md, or run one SUITE: compare, features, work-queues or scale; see scripts/bench*.sh
	$(if $(call selected,compare,compare),scripts/bench.sh)
	$(if $(call selected,features,features),scripts/bench-features.sh)
	$(if $(call selected,work-queues,work-queues),scripts/bench-work-queues.sh)
	$(if $(call selected,scale),scripts/bench-scale.sh)

fuzz: build-deps ## run the fuzzers: make fuzz TARGET=frames SECONDS_EACH=60
	scripts/fuzz.sh

api-fuzz: $(if $(LEVERET_BIN),,build) ## run Schemathesis against three nodes: make api-fuzz MINUTES=10
	"$$(scripts/python.sh schemathesis==4.32.5)" tests/python/api_fuzz.py $(or $(LEVERET_BIN),$(target)/release/leveret) $(or $(MINUTES),10)

book: ## build the manual in target/book and check its links
	@command -v mdbook >/dev/null || cargo install --locked mdbook --version '^0.5'
	scripts/book.py $(target)/book

image: ## build the container image leveret:latest; see image.sh for the variables
	scripts/image.sh $(STAGE)

deb: $(if $(LEVERET_BIN_DIR),,build) ## build the Debian package in target/debian
	scripts/deb.sh $(binaries) $(target)/debian

package = $(call selected,$1,$(package-test.suites))
package-test: $(if $(LEVERET_BIN_DIR),,$(if $(call package,deb $(if $(KUBECONFIG),,chart)),build))
package-test: $(if $(call package,docker),image) ## install and operate the packages, or one SUITE: deb, docker or chart
ifneq ($(call package,deb),)
	scripts/package-test.sh deb $(binaries)
endif
ifneq ($(call package,docker),)
	scripts/image.sh perf
	python3 -uB tests/packages/docker_test.py
endif
ifneq ($(call package,chart),)
	python=$$(scripts/python.sh PyYAML==6.0.2); \
		$(if $(KUBECONFIG),,scripts/package-test.sh chart $(binaries)) "$$python" -uB tests/packages/chart_test.py $(ONLY)
endif

release-check: ## run every check of a release, or resume, and print a table: make release-check ONLY=fuzz
	@scripts/release-check.py $(target)/release-check $(ARGS)

clean: ## remove build output and ./data; the cached RocksDB library is kept
	cargo clean
	rm -rf data $(console)/dist $(console)/node_modules $(console_tests)/{node_modules,test-results}
