# One command for each thing. `make demo` and `make test` need a Debian machine and root, nothing else.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-builtin-rules --no-print-directory
.NOTPARALLEL:

BIN := .venv/bin
export PATH := $(PATH):/usr/sbin:/sbin
export MAKECMDGOALS
unexport PYTHONDONTWRITEBYTECODE  # as images of Python set it: compiling took a third of the tests' time

# where `make install` puts things
PREFIX ?= /opt/meshd
export PREFIX

.PHONY: help setup demo quick test test-platforms test-real check reference offered format bench soak mutants deb install clean

help:  ## show this
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 23

setup:  ## install what is missing: Debian packages, .venv with meshd and meshctl
	@.ci/setup

demo: setup  ## three hosts on this machine, told step by step
	@$(BIN)/python -m meshctl.lab.demo

quick: setup  ## the unit tests, without the property tests and those marked slow
	@$(BIN)/python -m pytest -q -p no:cacheprovider -n 2 --dist loadfile -m 'not slow and not hypothesis' $(or $(ARGS),tests/unit)

# Eight workers keep two cores busy, because lab tests often wait. Files run in the order of their folders, which
# puts the short unit tests last, so that all workers finish together.
test: setup  ## every test, with one line of summary
	@$(BIN)/python -m pytest -q -p no:cacheprovider -n 8 --dist loadfile --no-loadscope-reorder $(ARGS)

test-platforms: setup  ## the demo and kernel tests on Debian 13, and on Debian's Linux 6.1 under QEMU
	@$(BIN)/python -m tests.platforms.suites quick

test-real: setup  ## real container runtimes, orchestrators, booted systemd and Debian's kernels, at length
	@MESHD_REAL=1 $(BIN)/python -m pytest -q -p no:cacheprovider tests/real $(ARGS)
	@MESHD_REAL=1 $(BIN)/python -m pytest -q -p no:cacheprovider -m long tests/lab
	@$(BIN)/python -m tests.platforms.suites full

check: setup  ## format, lint, types, import rules, promises to users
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

offered: setup  ## add what is new to the lists of what users rely on
	@$(BIN)/python -m tests.offered --add
	@MESHD_OFFERED=1 $(BIN)/python -m pytest -q -p no:cacheprovider tests/lab/commands/test_lab_contract.py -k 'json or route'

format: setup  ## let ruff write the format and the fixes it is sure of
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .

bench: setup  ## figures, measured on this machine
	@shopt -s nullglob; for script in tests/bench/bench_*.py; do echo "== $$script"; $(BIN)/python "$$script"; done

soak: setup  ## long simulations, many more generated examples, daemons killed at random
	@MESHD_SOAK=1 $(BIN)/python -m pytest -q -p no:cacheprovider tests/sim tests/unit tests/kernel/policy tests/lab/faults/test_lab_healing.py tests/lab/networks/test_lab_bridge.py tests/lab/faults/test_lab_crash.py tests/lab/faults/test_lab_monkey.py tests/lab/faults/test_lab_soak.py $(ARGS)

mutants: setup  ## put bugs in and list those that no test catches; ARGS: source files or folders
	@tests/mutants/run $(or $(ARGS),--sample 40 meshd cli)

deb:  ## build dist/meshd_VERSION_ARCH.deb, which installs without a network
	@systemd/deb/build

install:  ## install on this host, with the unit and its settings; takes PREFIX= and PYTHON= (3.11 or later)
	@systemd/install

clean:  ## remove what the targets above made here
	@rm -rf .venv .hypothesis .mypy_cache .ruff_cache .import_linter_cache .pytest_cache dist build
	@find meshd cli tests -name __pycache__ -prune -exec rm -rf {} +
