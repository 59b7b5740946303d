#!/bin/sh
# `make conformance` copies this file to target/clients/typescript.
exec node "$(dirname "$0")/../../clients/typescript/build/program.js"
