# Each target installs the tools that it needs below target/tools/go.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c

VERSION := 0.3.0
GO_VERSION := 1.26.3
STATICCHECK_VERSION := 2026.1

TARGET := ../../target
TOOLS := $(abspath $(TARGET)/tools/go)
TOOLCHAIN := $(TOOLS)/go-$(GO_VERSION)-staticcheck-$(STATICCHECK_VERSION)
INSTALLED := $(TOOLCHAIN)/.installed
PACKAGE := slotkeeper-go-$(VERSION)
BENCH := ../../benches/routing/go

unexport GOROOT GOFLAGS
export PATH := $(TOOLCHAIN)/bin:$(PATH)
export GOCACHE := $(TOOLS)/cache
export GOPATH := $(TOOLS)/path
export STATICCHECK_CACHE := $(TOOLS)/staticcheck-cache
export GOTOOLCHAIN := local
export GOPROXY := off
export GOWORK := off

.PHONY: lint test conformance dist test-dist bench

lint: $(INSTALLED)
	gofmt -d . $(BENCH) | { ! grep ''; }
	go vet -tags dist ./...
	staticcheck -tags dist -checks all ./...

# The race detector needs a C compiler.
test: $(INSTALLED)
	$(if $(shell command -v cc),CGO_ENABLED=1 CC=cc go test -race,go test) -count=1 ./...

conformance: $(INSTALLED)
	go build -buildvcs=false -o $(TARGET)/clients/go ./internal/conformance

dist:
	mkdir -p $(TARGET)/dist
	tar --create --transform 's,^,$(PACKAGE)/,' --owner=0 --group=0 --numeric-owner --mode=644 \
	  --mtime="@$${SOURCE_DATE_EPOCH:-$$(git log -1 --format=%ct)}" \
	  LICENSE README.md go.mod $(sort $(filter-out %_test.go,$(wildcard *.go))) | \
	  gzip -n >$(TARGET)/dist/$(PACKAGE).tar.gz

test-dist: dist $(INSTALLED)
	go test -tags dist -count=1 ./internal/readme -args \
	  -package $(abspath $(TARGET)/dist/$(PACKAGE).tar.gz) -slotkeeper $(abspath $(TARGET)/debug/slotkeeper)

bench: $(INSTALLED) $(TOOLS)/peers
	cd $(BENCH) && go vet . && go run .

# The versions are those of the Debian release. Its groupcache predates modules.
$(TOOLS)/peers:
	rm -rf $@.partial && mkdir -p $@.partial
	cd $@.partial && apt-get download -qq golang-github-golang-groupcache-dev golang-github-cespare-xxhash-dev && \
	  for package in *.deb; do dpkg --extract "$$package" .; done
	echo 'module github.com/golang/groupcache' >$@.partial/usr/share/gocode/src/github.com/golang/groupcache/go.mod
	mv $@.partial $@

$(INSTALLED):
	@conda=$$(command -v micromamba mamba conda | head -n 1) && rm -rf $(TOOLCHAIN) && \
	  "$$conda" create --yes --quiet --prefix $(TOOLCHAIN) --override-channels --channel conda-forge \
	    go-nocgo=$(GO_VERSION) staticcheck=$(STATICCHECK_VERSION) >/dev/null || \
	  { echo "could not install Go $(GO_VERSION) from conda-forge (needs micromamba, mamba or conda)" >&2; exit 1; }
	@touch $@
