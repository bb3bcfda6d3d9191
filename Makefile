# `make help` lists the targets. `make demo` and `make test` need only a Debian machine and root.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-builtin-rules --no-print-directory
.NOTPARALLEL:

BIN := .venv/bin
export PATH := $(PATH):/usr/sbin:/sbin
export MAKECMDGOALS
unexport PYTHONDONTWRITEBYTECODE  # Python's container images set it, and recompiling takes a third of the test time

# The installation directory for `make install`.
PREFIX ?= /opt/meshd
export PREFIX

.PHONY: help setup demo quick test test-platforms test-real check reference offered format bench soak mutants deb install clean

help:  ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 23

setup:  ## install missing Debian packages, and create .venv with meshd and meshctl
	@.ci/setup

demo: setup  ## run a three-host cluster on this machine and explain each step
	@$(BIN)/python -m meshctl.lab.demo

quick: setup  ## run the unit tests, except property tests and tests marked slow
	@$(BIN)/python -m pytest -q -p no:cacheprovider --workers=2 -m 'not slow and not hypothesis' $(or $(ARGS),tests/unit)

# Eight workers keep two cores busy, because lab tests often wait. Files run in the order of their folders, which
# puts the short unit tests last, so that all workers finish together.
test: setup  ## run the test suite and print a one-line summary
	@$(BIN)/python -m pytest -q -p no:cacheprovider --workers=8 $(ARGS)

test-platforms: setup  ## run the demo and kernel tests on Debian 13, and on Debian's Linux 6.1 under QEMU
	@$(BIN)/python -m tests.platforms.suites quick

test-real: setup  ## run the long tests with real container runtimes, orchestrators, booted systemd and Debian's kernels
	@MESHD_REAL=1 $(BIN)/python -m pytest -q -p no:cacheprovider tests/real $(ARGS)
	@MESHD_REAL=1 $(BIN)/python -m pytest -q -p no:cacheprovider -m long tests/lab
	@$(BIN)/python -m tests.platforms.suites full

check: setup  ## check formatting, lint, types, import rules and interface compatibility
	@$(BIN)/ruff format --check --quiet .
	@$(BIN)/ruff check --quiet .
	@$(BIN)/mypy
	@$(BIN)/lint-imports --no-logo
	@if grep -rnE --include='*.py' '^\s*(from|import) (.*[ .])?test_' tests; then \
	  echo "These lines import a test module. Move the shared code to tests/support/."; exit 1; fi
	@$(BIN)/python -m tests.offered
	@$(BIN)/python -m tests.reference

reference: setup  ## regenerate the manual's reference pages from the code
	@$(BIN)/python -m tests.reference --write

offered: setup  ## record additions to the public interface in the compatibility lists
	@$(BIN)/python -m tests.offered --add
	@MESHD_OFFERED=1 $(BIN)/python -m pytest -q -p no:cacheprovider tests/lab/commands/test_lab_contract.py -k 'json or route'

format: setup  ## format the code and apply ruff's safe fixes
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .

bench: setup  ## run the benchmarks on this machine
	@shopt -s nullglob; for script in tests/bench/bench_*.py; do echo "== $$script"; $(BIN)/python "$$script"; done

soak: setup  ## run long simulations, property tests with many more examples, and random daemon kills
	@MESHD_SOAK=1 $(BIN)/python -m pytest -q -p no:cacheprovider tests/sim tests/unit tests/kernel/policy tests/lab/faults/test_lab_healing.py tests/lab/networks/test_lab_bridge.py tests/lab/faults/test_lab_crash.py tests/lab/faults/test_lab_monkey.py tests/lab/faults/test_lab_soak.py $(ARGS)

mutants: setup  ## inject bugs and list those that no test catches; ARGS: source files or folders
	@tests/mutants/run $(or $(ARGS),--sample 40 meshd cli)

deb:  ## build dist/meshd_VERSION_ARCH.deb, which installs without a network
	@systemd/deb/build

install:  ## install on this host, with the systemd unit and its settings; accepts PREFIX= and PYTHON= (3.11 or later)
	@systemd/install

clean:  ## remove .venv, caches and build output
	@rm -rf .venv .hypothesis .mypy_cache .ruff_cache .import_linter_cache .pytest_cache dist build
	@find meshd cli tests -name __pycache__ -prune -exec rm -rf {} +
