# Run `make help` for the list of targets.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:

CARGO_FLAGS := --locked
# Test tools that Debian does not package; see scripts/install-tools.
TOOLS := target/tools
DENY := $(TOOLS)/cargo-deny/bin/cargo-deny
PYTHON_CLIENT := $(TOOLS)/python-client/bin

.PHONY: help
help: ## List the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F':.*## ' '{printf "  make %-15s %s\n", $$1, $$2}'

# With `--examples`, Cargo selects the same features as for the tests, so the tests reuse this build.
.PHONY: build
build: ## Build the binary (debug, with test hooks) and the SDK's examples
	cargo build $(CARGO_FLAGS) --bins --examples

.PHONY: demo
demo: build ## Add a server to a real cluster under writes, with a kill -9 halfway; then a review and a long-polling client
	@demo/run

.PHONY: recording
recording: build ## Regenerate the README's recording of `slotkeeper apply`
	@scripts/install-deps recording
	@scripts/install-tools $(TOOLS) servers recorder
	PATH="$(abspath $(TOOLS))/recorder/bin:$(abspath $(TOOLS))/valkey/bin:$$PATH" demo/record docs/images/apply.svg

.PHONY: demo-cache
demo-cache: python-client build ## Plot a scale-out, a node failure and a hot key on memcached (2 min)
	@scripts/install-tools $(TOOLS) matplotlib
	@PYTHONPATH=clients/python/tests $(PYTHON_CLIENT)/python demo/cache.py target/demo-cache.svg

.PHONY: deps
deps: ## Install missing Debian packages
	@scripts/install-deps

.PHONY: servers
servers: deps
	@scripts/install-tools $(TOOLS) servers

.PHONY: test-fast
test-fast: ## Unit and integration tests that need no servers
	scripts/run-tests fast

.PHONY: test
test: servers ## Also end-to-end tests, and a move, an abort and a crash per migration method
	cargo test $(CARGO_FLAGS) --doc
	scripts/run-tests standard

.PHONY: test-redis
test-redis: servers ## The other Redis and Valkey scenarios, each on the servers that differ in it
	-@scripts/install-tools $(TOOLS) redis6
	scripts/run-tests remaining

.PHONY: test-matrix
test-matrix: servers ## The same scenarios on the remaining servers
	scripts/run-tests matrix

.PHONY: test-fuzz
test-fuzz: build ## Fuzz the HTTP API from its OpenAPI document
	@scripts/install-tools $(TOOLS) schemathesis
	PATH="$(CURDIR)/$(TOOLS)/python/bin:$$PATH" tests/fuzz_api.sh

.PHONY: test-monitoring
test-monitoring: servers build ## Check the metrics, alert rules and dashboard with promtool and Prometheus
	promtool test rules deploy/monitoring/alerts_test.yml
	tests/monitoring.py

.PHONY: test-field test-repair
test-field test-repair: SEEDS ?= 20
test-field test-repair: FIRST ?= 1
test-field test-repair: JOBS ?= 5
test-field test-repair: ONLY ?= $$(seq $(FIRST) $$(($(FIRST) + $(SEEDS) - 1)))
test-field: servers $(if $(BINARY),,build) ## Random changes on stock servers (SEEDS=N, FIRST=N, JOBS=N, ONLY='3 7')
	@scripts/install-deps field
	@scripts/install-tools $(TOOLS) redis6 field
	cargo test $(CARGO_FLAGS) -p slotkeeper-field-test
	cargo run $(CARGO_FLAGS) -p slotkeeper-field-test -- --tools $(TOOLS) --jobs $(JOBS) \
	  --binary "$(or $(BINARY),$${CARGO_TARGET_DIR:-target}/debug/slotkeeper)" $(ONLY)

test-repair: TOOL ?= slotkeeper
test-repair: servers $(if $(BINARY),,build) ## Break and repair clusters (as test-field, and FAULTS=A,B, TOOL=redis-cli)
	@scripts/install-deps field
	@scripts/install-tools $(TOOLS) redis6
	cargo run $(CARGO_FLAGS) -p slotkeeper-field-test -- --tools $(TOOLS) --jobs $(JOBS) \
	  --repair $(TOOL) --logs target/repair/$(TOOL) $(if $(FAULTS),--faults $(FAULTS)) \
	  --binary "$(or $(BINARY),$${CARGO_TARGET_DIR:-target}/debug/slotkeeper)" $(ONLY)

# .ci/run runs the same targets, except for test-matrix, and only a few seeds of test-field and test-repair.
.PHONY: test-full
test-full: export SLOTKEEPER_TEST_FULL := 1
test-full: test test-redis test-matrix test-python test-generated-clients test-console test-monitoring test-fuzz
test-full: test-field test-repair
test-full: ## The entire suite, with 300 simulation seeds and all property cases

.PHONY: dist
dist: ## Build the release artifacts in target/dist (BINARY=FILE and STATIC_BINARY=FILE skip compilation)
	@scripts/install-deps dist
	@scripts/install-tools $(TOOLS) cargo-deb
	PATH="$(abspath $(TOOLS))/cargo-deb/bin:$$PATH" scripts/dist

.PHONY: test-deploy
test-deploy: dist ## Test the packages, the installation guide and the files in deploy/ (as root)
	@scripts/install-deps deploy
	@scripts/install-tools $(TOOLS) servers kubernetes debian
	tests/deploy/build-images $(TOOLS)
	tests/deploy/install-sdks
	tests/deploy/run $(TOOLS)

.PHONY: python-client
python-client: deps
	@scripts/install-tools $(TOOLS) python-client

.PHONY: test-python
test-python: RUFF_ARGS := --no-cache --config clients/python/pyproject.toml clients demo deploy benches/python_*.py \
  benches/cache_overlap.py benches/migration benches/fanout
test-python: python-client servers build ## Lint the Python client and test it on real controllers, memcached and Redis
	$(PYTHON_CLIENT)/ruff format --check $(RUFF_ARGS)
	$(PYTHON_CLIENT)/ruff check $(RUFF_ARGS)
	$(PYTHON_CLIENT)/mypy --config-file clients/python/pyproject.toml --cache-dir target/mypy clients/python/src
	$(PYTHON_CLIENT)/pytest -q clients/python

.PHONY: bench-python
bench-python: python-client ## Compare key routing in the Python client with pymemcache's hasher
	$(PYTHON_CLIENT)/python benches/python_routing.py

.PHONY: bench-hung-node
bench-hung-node: python-client build ## Compare the reads that the Python client and pymemcache serve with a hung node
	$(PYTHON_CLIENT)/python benches/python_hung_node.py

.PHONY: bench-overlap
bench-overlap: python-client build ## Count the cache misses of a scale-out for two workloads and four overlaps
	PYTHONPATH=clients/python/tests $(PYTHON_CLIENT)/python benches/cache_overlap.py

.PHONY: test-generated-clients
test-generated-clients: build ## Lint the OpenAPI document and complete a rollout with five generated clients
	@scripts/install-deps generators
	@scripts/install-tools $(TOOLS) generators
	PATH="$(CURDIR)/$(TOOLS)/generators/bin:$$PATH" tests/generated_clients/run

BROWSER_PYTHON := $(TOOLS)/browser/bin/python

.PHONY: browser
browser:
	@scripts/install-deps browser
	@scripts/install-tools $(TOOLS) browser

.PHONY: test-console
test-console: browser build ## Test the web console in headless Chromium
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
test-upgrade: deps build ## Upgrade a group from OLD=BINARY, or else to a build that adds a command
ifdef OLD
	tests/upgrade/run $(OLD) target/debug/slotkeeper
else
	tests/upgrade/build-next
	tests/upgrade/run target/debug/slotkeeper target/next/debug/slotkeeper --new-command
endif

.PHONY: soak
soak: soak-members soak-simulation ## Run both of the next two targets

.PHONY: soak-members
soak-members: deps ## Run rollouts until the members' memory and disk use have levelled off (PLOT=FILE)
	cargo build $(CARGO_FLAGS) --release
	$(if $(PLOT),scripts/install-tools $(TOOLS) python-client matplotlib)
	$(if $(PLOT),$(PYTHON_CLIENT)/python) tests/soak.py target/release/slotkeeper $(PLOT:%=--plot %)

.PHONY: soak-simulation
soak-simulation: SEEDS ?= 10000
soak-simulation: FIRST ?= 0
soak-simulation: ## Run SEEDS simulation seeds, starting at FIRST, in an optimized build
	SLOTKEEPER_SEEDS=$(SEEDS) SLOTKEEPER_FIRST_SEED=$(FIRST) \
	  cargo test $(CARGO_FLAGS) --profile soak -p slotkeeper --test it simulation:: -- --nocapture

.PHONY: proof
proof: KEYS ?= 200000
proof: PART ?= 1/1
proof: MINUTES ?= 120
proof: servers ## Crash each process at every migration step under load (KEYS=N, PART=2/6, MINUTES=N)
	cargo test $(CARGO_FLAGS) --tests --no-run
	@rm -f target/proof.txt
	@# Print the report even after a failure or a timeout.
	status=0; SLOTKEEPER_PROOF_ALL=1 SLOTKEEPER_PROOF_KEYS=$(KEYS) \
	SLOTKEEPER_PROOF_BIG_MB=50 SLOTKEEPER_PROOF_PART=$(PART) SLOTKEEPER_PROOF_REPORT="$(CURDIR)/target/proof.txt" \
	  timeout $(MINUTES)m scripts/run-tests proof || status=$$?; \
	echo; echo "Crash test results:"; cat target/proof.txt; exit $$status

.PHONY: bench-migration
bench-migration: python-client servers ## Compare `apply` with redis-cli on a network with latency (as root; ARGS=--help)
	$(if $(BINARY),,cargo build $(CARGO_FLAGS) --release)
	$(PYTHON_CLIENT)/python benches/migration --tools $(TOOLS) \
	  --binary "$(or $(BINARY),$${CARGO_TARGET_DIR:-target}/release/slotkeeper)" $(ARGS)

.PHONY: bench-fanout
bench-fanout: python-client ## Compare serving topologies with Nchan, and put 45,000 clients on a group (ARGS=--help)
	@scripts/install-deps fanout
	$(if $(BINARY),,cargo build $(CARGO_FLAGS) --release)
	SLOTKEEPER="$(abspath $(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/slotkeeper))" \
	  PYTHONPATH=clients/python/tests $(PYTHON_CLIENT)/python benches/fanout $(ARGS)

.PHONY: bench-maintenance
bench-maintenance: ## Compare the write pauses of `maintenance roll` with those of plain restarts
	cargo bench $(CARGO_FLAGS) --bench maintenance

.PHONY: verify
verify: test-full lint ## Run everything that CI runs, with more simulation seeds and all servers

.PHONY: lint
lint: fmt-check clippy sdk doc openapi deny workflows next-patch ## Run the static checks

.PHONY: fmt-check
fmt-check:
	cargo fmt --all --check

.PHONY: clippy
clippy:
	cargo clippy $(CARGO_FLAGS) --workspace --all-targets -- -D warnings
	cargo clippy $(CARGO_FLAGS) -- -D warnings # without test-util

# In a build of the whole workspace, the features of other crates could hide a missing or an extra dependency.
.PHONY: sdk
sdk:
	cargo check $(CARGO_FLAGS) -p slotkeeper-client
	@crates=$$(cargo tree $(CARGO_FLAGS) -p slotkeeper-client --edges normal --prefix none | cut -d' ' -f1); \
	if grep -E '^(axum|clap|openraft|redis|rusqlite|utoipa|slotkeeper.*)$$' <<<"$$crates" | \
	  grep -vxE 'slotkeeper-(client|core)'; then echo "error: the SDK depends on the server crates above"; exit 1; fi

.PHONY: doc
doc:
	RUSTDOCFLAGS="-D warnings" cargo doc $(CARGO_FLAGS) --no-deps --lib

.PHONY: openapi
openapi: ## Check that openapi/ matches the served document
	scripts/run-tests fast '^openapi::'

.PHONY: deny
deny: cargo-deny
	$(DENY) check bans licenses sources

.PHONY: next-patch
next-patch:
	patch --dry-run --quiet --strip=1 <tests/upgrade/next.patch

.PHONY: workflows
workflows:
	@scripts/install-tools $(TOOLS) actionlint
	PATH="$(abspath $(TOOLS))/actionlint/bin:$$PATH" actionlint .github/workflows/*.yml

.PHONY: audit
audit: cargo-deny ## Check for known vulnerabilities (downloads the advisory database)
	$(DENY) check advisories

.PHONY: bless
bless: ## Regenerate snapshots, script output and the OpenAPI document; review the diff
	SLOTKEEPER_BLESS=1 INSTA_UPDATE=always scripts/run-tests fast '^(?!simulation::)'

.PHONY: bench
bench: ## Run the Rust benchmarks of docs/benchmarks.md
	cargo bench $(CARGO_FLAGS)

.PHONY: bench-large
bench-large: ## Measure proposals and elections with 4096 shards on three members
	cargo build $(CARGO_FLAGS) --release
	benches/large_cluster.py target/release/slotkeeper

.PHONY: bench-polling
bench-polling: deps ## Measure the CPU time that polling 1,000 nodes takes
	cargo build $(CARGO_FLAGS) --release
	benches/polling.py "$${CARGO_TARGET_DIR:-target}/release/slotkeeper"

.PHONY: cargo-deny
cargo-deny:
	@scripts/install-tools $(TOOLS) cargo-deny
