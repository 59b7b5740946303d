TARGET := ../../target
BENCH := ../../benches/routing/typescript
BIN := node_modules/.bin
BIOME := $(BIN)/biome check --error-on-warnings
export SLOTKEEPER_BINARY ?= $(abspath $(TARGET)/debug/slotkeeper)

.DELETE_ON_ERROR:
.PHONY: lint format test conformance dist test-dist bench

# The compiler checks the types, in strict mode.
lint: build/program.js
	$(BIOME) .
	$(BIOME) --config-path=biome.json $(BENCH)/*.js

format: node_modules/.package-lock.json
	$(BIOME) --write .
	$(BIOME) --write --config-path=biome.json $(BENCH)/*.js

test: dist/index.js
	node --test --test-timeout=300000 test/*.test.js

conformance: build/program.js
	mkdir -p $(TARGET)/clients
	install -m 755 conformance/launcher.sh $(TARGET)/clients/typescript

dist: dist/index.js
	mkdir -p $(TARGET)/dist
	npm pack --loglevel=warn --pack-destination $(TARGET)/dist

test-dist: dist
	node --test test/package/readme.test.js

bench: dist/index.js $(BENCH)/node_modules/.package-lock.json
	node $(BENCH)/routing.js

# The directory `src` is a prerequisite, so that a deleted file leaves the package.
dist/index.js: src $(wildcard src/*.ts) tsconfig.json node_modules/.package-lock.json
	rm -rf dist
	$(BIN)/tsc

build/program.js: conformance/program.ts conformance/tsconfig.json dist/index.js
	$(BIN)/tsc --project conformance

node_modules/.package-lock.json: package-lock.json
	npm ci --ignore-scripts --no-audit --no-fund

$(BENCH)/node_modules/.package-lock.json: $(BENCH)/package-lock.json
	cd $(BENCH) && npm ci --ignore-scripts --no-audit --no-fund
