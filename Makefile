# Run `make help` for the main targets, and `make help-all` for all.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:

CARGO_FLAGS := --locked
# Every debug build selects the whole workspace, so that all of them use the same features and share their crates.
WORKSPACE := $(CARGO_FLAGS) --workspace
# `--examples` makes Cargo add the features of the tests. The SDK's own examples are left out.
BUILD_FLAGS := $(WORKSPACE) --examples --exclude slotkeeper-client
# The compiler's allocator is faster with huge pages. Redis reads the same variable, so it is not exported.
COMPILE := $(if $(wildcard /sys/kernel/mm/transparent_hugepage),MALLOC_CONF=thp:always) cargo
DEBUG_DIR := $(or $(CARGO_TARGET_DIR),target)/debug
# The directory of scripts/provide and scripts/install-tools.
TOOLS := target/tools
export PATH := $(CURDIR)/$(TOOLS)/bin:$(PATH)
DENY := $(TOOLS)/cargo-deny/bin/cargo-deny
PYTHON_CLIENT := $(TOOLS)/python-client/bin
# These SDKs have a Makefile of their own, which installs their toolchain.
SDKS := go java typescript
in_each_sdk = for sdk in $(SDKS); do $(MAKE) -C clients/$$sdk $(1); done

# A target is described by the text after its `##`. Add each described target to one of these groups.
.PHONY: help help-all
help:
	@scripts/list-targets 'Start here' demo test build lint dist help-all

help-all: help ## List the other demos, tests and benchmarks too
	@scripts/list-targets 'More demos' demo-cache demo-service
	@scripts/list-targets 'Test suites' test-fast test-full verify audit
	@scripts/list-targets 'Tests of one area' test-redis test-matrix test-cache test-python test-sdks test-clients \
	  test-proxies test-service test-fleet test-lists test-console test-monitoring test-fuzz test-generated-clients \
	  test-interface test-upgrade test-releases test-deploy
	@scripts/list-targets 'Long tests with random changes and faults' simulate test-field test-repair proof soak \
	  soak-members soak-simulation
	@scripts/list-targets 'Benchmarks' bench bench-migration bench-cache bench-cache-commands bench-fanout bench-features \
	  bench-maintenance bench-large bench-polling bench-console bench-routing bench-proxies bench-hung-node bench-lost-shard
	@scripts/list-targets 'Regenerate files' bless recording screenshots

.PHONY: build
build: ## Build the binary (debug, with test hooks)
	$(COMPILE) build $(BUILD_FLAGS) --bin slotkeeper

.PHONY: build-tests
build-tests:
	$(COMPILE) test $(WORKSPACE) --tests --no-run

.PHONY: build-field
build-field:
	$(COMPILE) build $(BUILD_FLAGS) --bin slotkeeper-field-test

.PHONY: build-service
build-service:
	$(COMPILE) build $(BUILD_FLAGS) --bin slotkeeper --bin counter --bin conformance

.PHONY: demo-service
demo-service: python-client postgres build-service ## Add, stop and kill workers that keep their state in memory, under load
	@$(PYTHON_CLIENT)/python demo/service.py

.PHONY: demo
demo: build ## Add a server to a real cluster under writes, then show a review and a long poll
	@demo/run

.PHONY: recording
recording: build ## Regenerate the README's recording of `slotkeeper apply`
	@scripts/install-deps venv npm
	@scripts/install-tools $(TOOLS) servers recorder
	PATH="$(abspath $(TOOLS))/recorder/bin:$(abspath $(TOOLS))/valkey/bin:$$PATH" demo/record docs/images/apply.svg

.PHONY: demo-cache
demo-cache: python-client memcached build ## Plot a scale-out, a node failure and a hot key on memcached (2 min)
	@scripts/install-tools $(TOOLS) matplotlib
	@PYTHONPATH=clients/python/tests $(PYTHON_CLIENT)/python demo/cache.py target/demo-cache.svg

.PHONY: redis-server memcached postgres
redis-server memcached postgres:
	@scripts/provide $@

.PHONY: servers
servers: redis-server
	@scripts/install-tools $(TOOLS) servers

.PHONY: test-fast
test-fast: build-tests ## Unit and integration tests that need no servers
	scripts/run-tests fast

# scripts/run-tests lists the tests that lack a program.
.PHONY: test
test: build-tests test-interface ## Run the main test suite, which includes moves and crashes on real servers
	@scripts/provide redis-server curl jq || true
	@scripts/install-tools $(TOOLS) servers
	cargo test $(WORKSPACE) --doc
	scripts/run-tests standard

# The build of the tests includes the binary.
.PHONY: test-interface
test-interface: build-tests ## Check that the API, the commands and the metrics have every name of a release
	tests/interface/inventory.py check $(DEBUG_DIR)/slotkeeper
	python3 -m unittest discover --start-directory tests/interface

.PHONY: test-redis
test-redis: TIER ?= remaining
test-redis: servers build-tests ## The real-server scenarios and the long property test that `make test` omits (TIER=ci)
	@scripts/provide ss
	-@scripts/install-tools $(TOOLS) redis6
	scripts/run-tests $(TIER)

.PHONY: test-matrix
test-matrix: servers build-tests ## All scenarios on the server versions that test-redis omits
	scripts/run-tests matrix

.PHONY: test-fuzz
test-fuzz: build ## Fuzz the HTTP API from its OpenAPI document
	@scripts/provide curl
	@scripts/install-deps venv
	@scripts/install-tools $(TOOLS) schemathesis
	PATH="$(CURDIR)/$(TOOLS)/python/bin:$$PATH" tests/fuzz_api.sh

.PHONY: test-monitoring
test-monitoring: servers build ## Check the metrics, alert rules and dashboard with promtool and Prometheus
	@scripts/provide prometheus promtool
	promtool test rules deploy/monitoring/alerts_test.yml
	tests/monitoring.py

.PHONY: test-field test-repair test-service test-fleet
test-field test-repair: SEEDS ?= $(if $(UNATTENDED),12,20)
test-service: SEEDS ?= 30
test-fleet: SEEDS ?= 3
test-field test-repair test-service test-fleet: FIRST ?= 1
test-field test-repair: JOBS ?= $(if $(UNATTENDED),12,5)
# The workers example limits each outage to 5 s, which it cannot meet if further seeds take the CPU of two cores.
test-service: JOBS ?= 1
test-field test-repair test-service test-fleet: ONLY ?= $$(seq $(FIRST) $$(($(FIRST) + $(SEEDS) - 1)))
test-field: servers build-field $(if $(BINARY),,build) ## Random changes on stock servers (SEEDS=N, FIRST=N, JOBS=N, ONLY='3 7', INTERRUPT=1, UNATTENDED=1)
	@scripts/provide curl
	@scripts/install-deps network venv npm
	@scripts/install-tools $(TOOLS) redis6 $(if $(UNATTENDED),,field)
	cargo test $(WORKSPACE) --bin slotkeeper-field-test
	$(DEBUG_DIR)/slotkeeper-field-test --tools $(TOOLS) --jobs $(JOBS) $(if $(INTERRUPT),--interrupt --logs target/interrupt) \
	  $(if $(UNATTENDED),--unattended $(MINUTES:%=--minutes %)) \
	  --binary "$(or $(BINARY),$(DEBUG_DIR)/slotkeeper)" $(ONLY)

.PHONY: test-interruptions
test-interruptions:
	$(MAKE) test-field INTERRUPT=1 SEEDS=5

# Seed 0 has no faults.
.PHONY: test-unattended
test-unattended: ONLY ?= 0 1
test-unattended:
	$(MAKE) test-field UNATTENDED=1 ONLY='$(ONLY)'

test-repair: TOOL ?= slotkeeper
test-repair: servers build-field $(if $(BINARY),,build) ## Break and repair clusters (as test-field, and FAULTS=A,B, TOOL=redis-cli)
	@scripts/provide curl
	@scripts/install-deps network
	@scripts/install-tools $(TOOLS) redis6
	$(DEBUG_DIR)/slotkeeper-field-test --tools $(TOOLS) --jobs $(JOBS) \
	  --repair $(TOOL) --logs target/repair/$(TOOL) $(if $(FAULTS),--faults $(FAULTS)) \
	  --binary "$(or $(BINARY),$(DEBUG_DIR)/slotkeeper)" $(ONLY)

test-service: python-client postgres build-service ## Test both examples under random changes and faults (SEEDS=N, FIRST=N, JOBS=N)
	@scripts/provide curl jq
	@# The tests mostly wait, so the two examples run side by side.
	cd tests/service && printf '%s\n' tables workers | xargs -P 2 -I EXAMPLE \
	  "$(abspath $(PYTHON_CLIENT))/python" -m unittest test_EXAMPLE
	printf '%s\n' tables workers | xargs -P 2 -I EXAMPLE \
	  $(PYTHON_CLIENT)/python tests/service/seeds.py EXAMPLE --jobs $(JOBS) $(ONLY)

test-fleet: FLEETS ?= fleet fleet-haproxy
test-fleet: postgres sdk-programs ## The workers' seeds with all five SDKs at once, directly and behind HAProxy (SEEDS=N, FIRST=N)
	@scripts/provide haproxy
	for fleet in $(FLEETS); do $(PYTHON_CLIENT)/python tests/service/seeds.py $$fleet --jobs 1 $(ONLY); done

# The programs of clients/conformance/README.md.
.PHONY: sdk-programs
sdk-programs: python-client build-service
	mkdir -p target/clients
	ln -sf "$(abspath $(DEBUG_DIR))/conformance" target/clients/rust
	printf '#!/bin/sh\nexec "%s" "%s"\n' "$(abspath $(PYTHON_CLIENT))/python" \
	  "$(CURDIR)/clients/python/tests/conformance_program.py" >target/clients/python
	chmod +x target/clients/python
	$(call in_each_sdk,conformance)

.PHONY: test-clients
test-clients: JOBS ?= 5
test-clients: sdk-programs ## Run the conformance test on all five SDKs (JOBS=N)
	$(PYTHON_CLIENT)/python tests/clients/conformance.py --jobs $(JOBS) $(addprefix target/clients/,rust python $(SDKS))

.PHONY: test-sdks
test-sdks: build-service ## Run the unit tests of the Go, Java and TypeScript SDKs, and the READMEs of these and of Rust's
	@scripts/provide curl
	python3 clients/conformance/rust/tests/test_readme.py
	$(call in_each_sdk,test test-dist)

.PHONY: test-proxies
test-proxies: python-client build ## Test routing through HAProxy and nginx
	@scripts/provide haproxy nginx curl
	$(PYTHON_CLIENT)/python tests/proxies/test_proxies.py

.PHONY: test-lists
test-lists: build-service ## Test the lists of workers from DNS and from a real Kubernetes control plane
	@scripts/provide curl jq
	@scripts/install-deps network
	@scripts/install-tools $(TOOLS) kubernetes
	PATH="$(abspath $(TOOLS))/kubernetes/bin:$$PATH" tests/lists/run

# .ci/run runs some of these targets, with fewer seeds and scenarios.
.PHONY: test-full
test-full: export SLOTKEEPER_TEST_FULL := 1
test-full: test test-redis test-matrix test-python test-generated-clients test-console test-monitoring test-fuzz
test-full: test-lists test-sdks test-clients test-proxies test-fleet
test-full: test-field test-interruptions test-unattended test-repair test-service test-cache test-upgrade test-releases
test-full: ## The entire suite, with 300 simulation seeds and all property cases

.PHONY: dist
dist: ## Build the release artifacts in target/dist (BINARY=FILE and STATIC_BINARY=FILE skip compilation)
	@scripts/install-deps dist venv
	@scripts/install-tools $(TOOLS) cargo-deb
	PATH="$(abspath $(TOOLS))/cargo-deb/bin:$$PATH" scripts/dist

.PHONY: test-deploy
test-deploy: dist ## Test the packages, the installation guide and the files in deploy/ (as root)
	@scripts/provide redis-server memcached curl jq promtool
	@scripts/install-deps deploy
	@scripts/install-tools $(TOOLS) servers kubernetes debian
	tests/deploy/build-images $(TOOLS)
	tests/deploy/install-sdks
	tests/deploy/run $(TOOLS)

.PHONY: python-client
python-client:
	@scripts/install-deps venv
	@scripts/install-tools $(TOOLS) python-client

.PHONY: test-python
test-python: python-client memcached servers build ## Test the Python client on real controllers, memcached and Redis
	@scripts/provide nutcracker
	$(PYTHON_CLIENT)/pytest -q --numprocesses 2 --dist loadfile clients/python

.PHONY: bench-routing
bench-routing: python-client ## Compare key routing in each SDK with the consistent-hashing libraries of its language
	cargo run --release --manifest-path benches/routing/rust/Cargo.toml --target-dir target/routing
	@scripts/install-tools $(TOOLS) hashers
	$(PYTHON_CLIENT)/python benches/python_routing.py
	$(call in_each_sdk,bench)

.PHONY: bench-proxies
bench-proxies: python-client ## Measure how soon HAProxy and nginx follow a change, and their throughput
	@scripts/provide haproxy nginx wrk
	$(if $(BINARY),,cargo build $(CARGO_FLAGS) --release)
	SLOTKEEPER="$(abspath $(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/slotkeeper))" \
	  $(PYTHON_CLIENT)/python benches/proxy_delay.py

.PHONY: bench-hung-node
bench-hung-node: python-client memcached build ## Compare the reads that the Python client and pymemcache serve with a hung node
	$(PYTHON_CLIENT)/python benches/python_hung_node.py

.PHONY: bench-cache-commands
bench-cache-commands: python-client memcached redis-server build ## Compare the Python cache adapters with their libraries
	$(PYTHON_CLIENT)/python benches/python_cache_commands.py

.PHONY: test-cache
test-cache: export PYTHONPATH := clients/python/tests
test-cache: JOBS ?= 4
test-cache: python-client memcached redis-server build ## Test that caches keep their values in rolls and random changes (ONLY, JOBS)
	$(PYTHON_CLIENT)/pytest -q -p no:cacheprovider tests/cache
	$(PYTHON_CLIENT)/python tests/cache/seeds.py --jobs $(JOBS) $(ONLY)

.PHONY: bench-cache
bench-cache: python-client memcached ## Move a million cached values to a new server, and compare the misses with pymemcache's
	$(if $(BINARY),,cargo build $(CARGO_FLAGS) --release)
	SLOTKEEPER="$(abspath $(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/slotkeeper))" \
	  PYTHONPATH=clients/python/tests $(PYTHON_CLIENT)/python benches/cache_values.py

.PHONY: test-generated-clients
test-generated-clients: build ## Lint the OpenAPI document and complete a rollout with five generated clients
	@scripts/provide curl jq
	@scripts/install-deps generators venv npm
	@scripts/install-tools $(TOOLS) generators
	PATH="$(CURDIR)/$(TOOLS)/generators/bin:$$PATH" tests/generated_clients/run

BROWSER_PYTHON := $(TOOLS)/browser/bin/python

.PHONY: browser
browser:
	@scripts/install-deps browser venv npm
	@scripts/install-tools $(TOOLS) browser

.PHONY: test-console
test-console: browser redis-server build ## Test the web console in headless Chromium
	$(BROWSER_PYTHON) -m unittest discover --verbose --start-directory tests/console

.PHONY: screenshots
screenshots: browser servers build ## Regenerate the README's image, and save every console page in target/screenshots
	PATH="$(abspath $(TOOLS))/redis/bin:$$PATH" $(BROWSER_PYTHON) tests/console/screenshots.py docs/images/review.png
	$(BROWSER_PYTHON) tests/console/screenshots.py target/screenshots

.PHONY: bench-console
bench-console: browser ## Measure the console's render time, transfer size and update delay
	cargo build $(CARGO_FLAGS) --release
	$(BROWSER_PYTHON) benches/console.py "$${CARGO_TARGET_DIR:-target}/release/slotkeeper"

.PHONY: test-upgrade
test-upgrade: python-client redis-server build ## Upgrade a group from the last release (OLD=BINARY), and to a build that adds a command
	PATH="$(abspath $(PYTHON_CLIENT)):$$PATH" tests/upgrade/with-release $(DEBUG_DIR)/slotkeeper $(OLD)
ifndef OLD
	tests/upgrade/build-next
	tests/upgrade/run target/debug/slotkeeper target/next/debug/slotkeeper --new-command
endif

.PHONY: test-releases
test-releases: redis-server build ## Finish the work that each release has left, and restore a backup of format 14
	tests/upgrade/fixtures check $(DEBUG_DIR)/slotkeeper
	tests/upgrade/format-14 check $(DEBUG_DIR)/slotkeeper

.PHONY: soak
soak: soak-members soak-simulation simulate ## Run soak-members, soak-simulation and simulate

.PHONY: simulate
simulate: SEEDS ?= 1000
simulate: ## Simulate the whole controller for days (SEEDS=N, FIRST=N; or SEED=N or TIMELINE=FILE, with VIOLATION=NAME)
	SIMULATION_SEEDS=$(SEEDS) SIMULATION_FIRST=$(FIRST) SIMULATION_SEED=$(SEED) SIMULATION_VIOLATION='$(VIOLATION)' \
	  SIMULATION_TIMELINE="$(TIMELINE)" \
	  $(COMPILE) test $(CARGO_FLAGS) --profile soak -p slotkeeper --test controller simulation::seeds_ -- --nocapture

.PHONY: soak-members
soak-members: redis-server ## Run rollouts until the members' memory and disk use have levelled off (PLOT=FILE)
	cargo build $(CARGO_FLAGS) --release
	$(if $(PLOT),scripts/install-tools $(TOOLS) python-client matplotlib)
	$(if $(PLOT),$(PYTHON_CLIENT)/python) tests/soak.py target/release/slotkeeper $(PLOT:%=--plot %)

.PHONY: soak-simulation
soak-simulation: SEEDS ?= 10000
soak-simulation: FIRST ?= 0
soak-simulation: ## Run SEEDS seeds of the Raft simulation, starting at FIRST, in an optimized build
	SLOTKEEPER_SEEDS=$(SEEDS) SLOTKEEPER_FIRST_SEED=$(FIRST) \
	  cargo test $(CARGO_FLAGS) --profile soak -p slotkeeper --test it simulation:: -- --nocapture

.PHONY: proof
proof: KEYS ?= 200000
proof: PART ?= 1/1
proof: MINUTES ?= 120
proof: servers build-tests ## Crash each process at every migration step under load (KEYS=N, PART=2/6, MINUTES=N)
	@rm -f target/proof.txt
	@# Print the report even after a failure or a timeout.
	status=0; SLOTKEEPER_PROOF_ALL=1 SLOTKEEPER_PROOF_KEYS=$(KEYS) \
	SLOTKEEPER_PROOF_BIG_MB=50 SLOTKEEPER_PROOF_PART=$(PART) SLOTKEEPER_PROOF_REPORT="$(CURDIR)/target/proof.txt" \
	  timeout $(MINUTES)m scripts/run-tests proof || status=$$?; \
	echo; echo "Crash test results:"; cat target/proof.txt; exit $$status

.PHONY: bench-migration
bench-migration: python-client servers ## Compare `apply` with redis-cli on a network with latency (as root; ARGS=--help)
	@scripts/install-deps network
	$(if $(BINARY),,cargo build $(CARGO_FLAGS) --release)
	$(PYTHON_CLIENT)/python benches/migration --tools $(TOOLS) \
	  --binary "$(or $(BINARY),$${CARGO_TARGET_DIR:-target}/release/slotkeeper)" $(ARGS)

.PHONY: bench-fanout
bench-fanout: python-client ## Compare serving topologies with Nchan, and put 45,000 clients on a group (ARGS=--help)
	@scripts/install-deps fanout
	$(if $(BINARY),,cargo build $(CARGO_FLAGS) --release)
	SLOTKEEPER="$(abspath $(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/slotkeeper))" \
	  PYTHONPATH=clients/python/tests $(PYTHON_CLIENT)/python benches/fanout $(ARGS)

.PHONY: bench-lost-shard
bench-lost-shard: redis-server ## Compare the outage of a dead shard with that of `redis-cli --cluster fix` (as root)
	@scripts/install-deps network
	$(if $(BINARY),,cargo build $(CARGO_FLAGS) --release)
	SLOTKEEPER="$(abspath $(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/slotkeeper))" \
	  benches/lost_shard.py

.PHONY: bench-maintenance
bench-maintenance: redis-server ## Compare the write pauses of `maintenance roll` with those of plain restarts
	cargo bench $(CARGO_FLAGS) --bench maintenance

.PHONY: verify
verify: lint test-full ## Run everything that CI runs, with more simulation seeds and all servers

.PHONY: lint
lint: fmt-check next-patch workflows deny lint-scripts lint-sdks clippy doc sdk ## Run the static checks, the quickest first

.PHONY: fmt-check
fmt-check:
	cargo fmt --all --check
	cargo fmt --check --manifest-path benches/routing/rust/Cargo.toml

.PHONY: lint-scripts
lint-scripts: python-client
	@# ShellCheck comes with actionlint.
	@scripts/install-tools $(TOOLS) actionlint
	PATH="$(abspath $(PYTHON_CLIENT)):$(abspath $(TOOLS))/actionlint/bin:$$PATH" scripts/lint-scripts

.PHONY: lint-sdks
lint-sdks:
	$(call in_each_sdk,lint)

.PHONY: clippy
clippy:
	$(COMPILE) clippy $(WORKSPACE) --all-targets -- -D warnings
	$(COMPILE) clippy $(CARGO_FLAGS) -- -D warnings # without test-util

# In a build of the whole workspace, the features of other crates could hide a missing or an extra dependency.
.PHONY: sdk
sdk:
	$(COMPILE) check $(CARGO_FLAGS) -p slotkeeper-client
	@crates=$$(cargo tree $(CARGO_FLAGS) -p slotkeeper-client --edges normal --prefix none | cut -d' ' -f1); \
	if grep -E '^(axum|clap|openraft|redis|rusqlite|utoipa|slotkeeper.*)$$' <<<"$$crates" | \
	  grep -vxE 'slotkeeper-(client|core)'; then echo "error: the SDK depends on the server crates above"; exit 1; fi

.PHONY: doc
doc:
	RUSTDOCFLAGS="-D warnings" $(COMPILE) doc $(CARGO_FLAGS) --no-deps --lib

.PHONY: deny
deny: cargo-deny
	$(DENY) check bans licenses sources

.PHONY: next-patch
next-patch:
	patch --dry-run --quiet --fuzz=0 --strip=1 <tests/upgrade/next.patch

.PHONY: workflows
workflows:
	@scripts/install-tools $(TOOLS) actionlint
	PATH="$(abspath $(TOOLS))/actionlint/bin:$$PATH" actionlint .github/workflows/*.yml

.PHONY: audit
audit: cargo-deny ## Check for known vulnerabilities (downloads the advisory database)
	$(DENY) check advisories

.PHONY: bless
bless: ## Regenerate snapshots, script output and the OpenAPI document; review the diff
	SLOTKEEPER_BLESS=1 INSTA_UPDATE=always scripts/run-tests fast '^(?!simulation::)|::recorded_runs_'

.PHONY: bench
bench: redis-server ## Run the Rust benchmarks of docs/benchmarks.md
	cargo bench $(CARGO_FLAGS)

.PHONY: bench-features
bench-features: sdk-programs redis-server ## Time the API, the CLI, the console and the SDKs on small and large clusters (ARGS=--help)
	$(if $(BINARY),,cargo build $(CARGO_FLAGS) --release)
	SLOTKEEPER="$(abspath $(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/slotkeeper))" \
	  PYTHONPATH=tests $(PYTHON_CLIENT)/python benches/features $(ARGS)

.PHONY: bench-large
bench-large: ## Measure proposals and elections with 4096 shards on three members
	cargo build $(CARGO_FLAGS) --release
	benches/large_cluster.py target/release/slotkeeper

.PHONY: bench-polling
bench-polling: redis-server ## Measure the CPU time that polling 1,000 nodes takes
	cargo build $(CARGO_FLAGS) --release
	benches/polling.py "$${CARGO_TARGET_DIR:-target}/release/slotkeeper"

.PHONY: cargo-deny
cargo-deny:
	@scripts/install-tools $(TOOLS) cargo-deny
