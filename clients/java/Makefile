# Builds the Java SDK with Debian's Maven plugins and libraries. With Maven Central, plain `mvn install` works too.

ROOT := ../..
VERSION := $(shell sed -n 's|^  <version>\(.*\)</version>|\1|p' pom.xml)
NAME := slotkeeper-client-$(VERSION)
JAR := target/$(NAME).jar
GSON := /usr/share/java/gson.jar
PEERS := /usr/share/java/guava.jar:/usr/share/java/spymemcached.jar
LIBRARY := $(wildcard src/main/java/slotkeeper/*.java)
BENCH := $(ROOT)/benches/routing/java/Routing.java
SOURCES := $(LIBRARY) $(wildcard src/test/java/slotkeeper/*.java) conformance/Conformance.java $(BENCH)

debian_version = $(shell ls /usr/share/maven-repo/$(1) | grep '^[0-9][0-9.]*$$' | sort -V | tail -n 1)
DEBIAN = --batch-mode --no-transfer-progress --settings $(abspath config/debian-settings.xml) \
	-Dgson.version=$(call debian_version,com/google/code/gson/gson) \
	-Djunit.version=$(call debian_version,org/junit/jupiter/junit-jupiter) \
	$(foreach p,compiler jar resources surefire,-D$(p).version=$(call debian_version,org/apache/maven/plugins/maven-$(p)-plugin))
MAVEN = mvn $(DEBIAN) -Dmaven.repo.local=$(abspath $(ROOT)/target/tools/maven)
# These JVMs end before the optimizing compiler pays off.
export MAVEN_OPTS ?= -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
JAVAC := javac -J-XX:TieredStopAtLevel=1 -J-XX:+UseSerialGC --release 17 -encoding UTF-8

PRETTIER_VERSION := 3.10.3
PLUGIN_VERSION := 2.11.0
FORMATTER := $(ROOT)/target/tools/prettier-$(PRETTIER_VERSION)-java-$(PLUGIN_VERSION)
PRETTIER := $(FORMATTER)/node_modules/.bin/prettier
FORMAT := $(PRETTIER) --plugin $(FORMATTER)/node_modules/prettier-plugin-java/dist/index.mjs --no-config \
	--print-width 120 --tab-width 4 --log-level warn

.PHONY: test lint format conformance dist test-dist bench deps

test: deps
	$(MAVEN) test

lint: deps $(PRETTIER)
	@$(FORMAT) --check $(SOURCES)
	@checkstyle -c config/checkstyle.xml $(SOURCES)
	@# The manifests of Debian's libraries name optional files, which -Xlint:path would report.
	@$(JAVAC) -Xlint:all,-path -Xdoclint:all,-missing -Werror -d target/lint \
		-cp '$(GSON):$(PEERS):/usr/share/java/junit-jupiter-api.jar:/usr/share/java/apiguardian-api.jar' $(SOURCES)

format: $(PRETTIER)
	@$(FORMAT) --write $(SOURCES)

conformance: target/conformance.jar
	mkdir -p $(ROOT)/target/clients
	ln -sfn ../../clients/java/conformance/launch $(ROOT)/target/clients/java

dist: $(JAR)
	mkdir -p $(ROOT)/target/dist
	cp $(JAR) $(ROOT)/target/dist/
	cp pom.xml $(ROOT)/target/dist/$(NAME).pom

test-dist: dist
	python3 tests/readme.py $(ROOT)/target/debug/slotkeeper $(ROOT)/target/dist $(DEBIAN)

bench: $(JAR)
	$(JAVAC) -cp $(JAR):$(GSON):$(PEERS) -d target/bench $(BENCH)
	java -XX:+UseSerialGC -cp target/bench:$(JAR):$(GSON):$(PEERS) Routing

deps:
	@$(ROOT)/scripts/install-deps java

$(JAR): pom.xml $(LIBRARY) | deps
	$(MAVEN) --quiet -Dmaven.test.skip package
	@touch $@

target/conformance.jar: conformance/Conformance.java $(JAR)
	$(JAVAC) -cp $(JAR):$(GSON) -d target/conformance $<
	jar --create --file $@ -C target/conformance . -C target/classes slotkeeper

$(PRETTIER):
	@$(ROOT)/scripts/install-deps npm
	npm install --prefix $(FORMATTER) --no-save --no-audit --no-fund --ignore-scripts \
		prettier@$(PRETTIER_VERSION) prettier-plugin-java@$(PLUGIN_VERSION)
