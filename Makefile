# `make help` lists the targets. They need only a Debian machine. tests/README.md says which of them need root.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-builtin-rules --no-print-directory
.NOTPARALLEL:

BIN := .venv/bin
export PATH := $(PATH):/usr/sbin:/sbin
unexport PYTHONDONTWRITEBYTECODE  # Python's container images set it, and recompiling takes a third of the test time

# An ordinary user cannot write to the caches that a run as root has left, and so gets separate ones.
ifneq ($(shell id -u),0)
USER_CACHE := $(shell if [ -w . ]; then echo "$$PWD/.user_cache"; else mktemp -d; fi)
export RUFF_CACHE_DIR := $(USER_CACHE)/ruff
export MYPY_CACHE_DIR := $(USER_CACHE)/mypy
export HYPOTHESIS_STORAGE_DIRECTORY := $(USER_CACHE)/hypothesis
endif

# The installation directory for `make install`.
PREFIX ?= /opt/meshd
export PREFIX

# The architectures for `make deb`, `make rpm` and `make release`.
ARCHES ?= $(sort amd64 arm64 $(shell dpkg --print-architecture))

PYTEST := $(BIN)/python -m pytest -q -p no:cacheprovider --progress
# The tests run make and Compose, which must not inherit this make's variables.
MAKE_VARIABLES := MAKEFLAGS MAKELEVEL MAKEOVERRIDES MFLAGS PARTS MINUTES CORES ARGS
LONG_TESTS := exec env $(addprefix --unset=,$(MAKE_VARIABLES)) $(BIN)/python -m tests.long $(addprefix --minutes=,$(MINUTES)) $(addprefix --cores=,$(CORES))
REAL_PARTS := $(addprefix test-real-,docker28 runtimes docker26 docker20 docker29 docker29-nftables labs large emulated platforms)

SOAK_TESTS := MESHD_SOAK=1 $(PYTEST)
SOAK_SIM := tests/sim
SOAK_PROPERTIES := tests/unit tests/kernel/policy tests/kernel/acceleration/test_kernel_proof_generated.py
SOAK_LABS := tests/lab/faults/test_lab_{healing,crash,faults,monkey,soak_commands}.py tests/lab/networks/test_lab_bridge.py \
	tests/lab/cluster/test_lab_years.py
SOAK_HOUR := tests/lab/faults/test_lab_soak.py
SOAK_PARTS := $(addprefix soak-,sim properties labs hour)

# setup-LIST installs the packages in .ci/needs/LIST.
SETUPS := $(addprefix setup-,$(notdir $(wildcard .ci/needs/*)))

.PHONY: $(REAL_PARTS) $(SOAK_PARTS) $(SETUPS)
.PHONY: help setup privileges demo quick test test-main test-platforms test-real check docs reference offered bpf format bench soak mutants deb rpm release install clean

help:  ## list the targets
	@sed -n 's/^\([a-z0-9-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 36

setup:  ## install missing Debian packages, and create .venv with meshd and meshctl
	@.ci/setup

$(SETUPS): setup-%:
	@.ci/setup $*

# These targets would prove nothing if they skipped the tests that need privileges.
test-main test-platforms test-real $(REAL_PARTS) offered bench soak $(SOAK_PARTS) mutants: privileges
privileges: setup
	@$(BIN)/python -m tests.privileges make $(MAKECMDGOALS)

demo: setup  ## run a three-host cluster on this machine and explain each step
	@$(BIN)/python -m meshctl.lab.demo

quick: setup-test  ## run the unit tests, except property tests and tests marked slow
	@$(PYTEST) --workers=2 -m 'not slow and not hypothesis' $(or $(ARGS),tests/unit)

# Eight workers keep two cores busy, because lab tests often wait.
test: setup-test  ## run the test suite, without the long tests; skips those that need a missing privilege
	@$(PYTEST) --workers=8 $(ARGS)

test-main: setup-test-main  ## run CI's tests with real counterparts: Docker 28, Kubernetes, the upgrade, Debian 13, Linux 6.1
	@MESHD_REAL=1 MESHD_DOCKER=28 $(PYTEST) --workers=4 --no-skips -m ci tests/real tests/kernel/acceleration $(ARGS)

test-real: setup-test-real  ## run what has not passed at this commit, of the following parts or PARTS=; takes hours, or MINUTES=
	@$(LONG_TESTS) $(PARTS) --pytest $(ARGS)

test-real-docker28:  ## run all Docker and Compose tests on Docker 28
test-real-runtimes:  ## run the rest of tests/real: other runtimes, orchestrators and hosts booted by systemd
test-real-docker26:  ## repeat the tests that depend on Docker's version, on Docker 26
test-real-docker20:  ## repeat them on Docker 20.10
test-real-docker29:  ## run the main paths on the stand-in for Docker 29
test-real-docker29-nftables:  ## run them on the stand-in for its nftables backend
test-real-labs:  ## run the long lab tests and simulations
test-real-large:  ## run 30 daemons per core, at most 120, and compare their costs with 12; needs an idle machine
test-real-emulated:  ## install the arm64 package in an emulated machine, and run the demo on Linux 6.1
test-real-platforms:  ## run the long tests for Debian 13 and Debian's kernels
$(REAL_PARTS): test-real-%: setup-test-real
	@$(LONG_TESTS) $* --pytest $(ARGS)

test-platforms: setup-test-main  ## run only the kernel tests on Debian 13, and a selection of them on Linux 6.1
	@$(LONG_TESTS) platforms-quick --pytest $(ARGS)

check: setup-check  ## check formatting, lint, shell scripts, types, import rules and interface compatibility
	@$(BIN)/ruff format --check --quiet .
	@$(BIN)/ruff check --quiet .
	@.ci/check-scripts
	@$(BIN)/mypy
	@$(BIN)/lint-imports --no-logo --no-cache
	@if grep -rnE --include='*.py' '^\s*(from|import) (.*[ .])?test_' tests; then \
	  echo "These lines import a test module. Move the shared code to tests/support/."; exit 1; fi
	@$(BIN)/python -m tests.offered
	@$(BIN)/python -m tests.reference

docs: setup  ## build the manual as a site in build/site; fails on a broken link or a page that the navigation lacks
	@{ rm -rf build/site build/doctrees && mkdir -p build/site; } 2>/dev/null || \
	  { printf 'error: you may not write to build/\nhint: sudo make docs\n' >&2; exit 1; }
	@trap '.ci/hand-over build' EXIT; \
	  $(BIN)/sphinx-build --quiet --fail-on-warning --conf-dir docs/site --doctree-dir build/doctrees . build/site
	@echo "open build/site/index.html, or serve it: python3 -m http.server --bind 127.0.0.1 --directory build/site"

reference: setup  ## regenerate the manual's reference pages from the code
	@$(BIN)/python -m tests.reference --write

offered: setup-test  ## record additions to the public interface in the compatibility lists
	@$(BIN)/python -m tests.offered --add
	@MESHD_OFFERED=1 $(BIN)/python -m pytest -q -p no:cacheprovider tests/lab/commands/test_lab_contract.py -k 'json or route'

bpf: setup-bpf  ## recompile the BPF programs in meshd/features/acceleration/bpf; needs Debian 12
	@$(BIN)/python -m tests.bpf_object

format: setup  ## format the code and apply ruff's safe fixes
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .

bench: setup-bench  ## run the benchmarks on this machine
	@shopt -s nullglob; for script in tests/bench/bench_*.py; do echo "== $$script"; $(BIN)/python "$$script"; done

soak: setup-test  ## run the following four parts in one session; takes many hours
	@$(SOAK_TESTS) $(SOAK_SIM) $(SOAK_PROPERTIES) $(SOAK_LABS) $(SOAK_HOUR) $(ARGS)

soak-sim: setup-test  ## run the simulations with more hosts and 200 seeds, or with ARGS=--seeds=FIRST-LAST
	@$(SOAK_TESTS) $(SOAK_SIM) $(ARGS)

soak-properties: setup-test  ## run the unit tests and the generated kernel tests, with many more examples
	@$(SOAK_TESTS) $(SOAK_PROPERTIES) $(ARGS)

soak-labs: setup-test  ## run the lab tests of kills, partitions, tampering and concurrent commands at full length
	@$(SOAK_TESTS) $(SOAK_LABS) $(ARGS)

soak-hour: setup-test  ## run an hour of random faults, or MESHD_SOAK_S seconds
	@$(SOAK_TESTS) $(SOAK_HOUR) $(ARGS)

mutants: setup-test  ## inject bugs and list those that no test catches; ARGS: source files or folders
	@tests/mutants/run $(or $(ARGS),--sample 40 meshd cli)

deb:  ## build dist/meshd_VERSION_ARCH.deb for amd64 and arm64, or for ARCHES=; it installs without a network
	@for arch in $(ARCHES); do systemd/deb/build $$arch; done

rpm: setup-rpm  ## build the Debian packages, and repack them as dist/meshd-VERSION-1.ARCH.rpm for x86_64 and aarch64
	@for arch in $(ARCHES); do deb=$$(systemd/deb/build $$arch); systemd/rpm/build "$$deb"; done

release: setup-release  ## build the last commit's packages, apt index, wheel, sources, manual and checksums in dist/meshd-VERSION
	@systemd/release $(ARCHES)

install:  ## install on this host, with the systemd unit and its settings; accepts PREFIX= and PYTHON= (3.11 or later)
	@systemd/install

clean:  ## remove .venv, caches and build output
	@rm -rf .venv .hypothesis .mypy_cache .ruff_cache .import_linter_cache .user_cache .pytest_cache dist build
	@find meshd cli tests -name __pycache__ -prune -exec rm -rf {} +
