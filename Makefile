# Every target does all of its own set-up: a fresh Debian 12 needs python3 (3.11 or newer) with pip
# and venv, gcc, make and git, and nothing more.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

PYTHON := .venv/bin/python
# How many test processes run side by side.
# Tests of real daemons wait about half of their time, so two cores are enough for four.
TEST_WORKERS ?= 4
# `make test-all PART=2/6` runs a sixth of the tests. The first part also runs lint and types.
PART ?=
ONE_PYTEST := $(PYTHON) -m pytest -q$(if $(PART), --part $(PART))
PYTEST := $(ONE_PYTEST) -n $(TEST_WORKERS) --dist worksteal
# The tests meet the hot path compiled, as an installation has it. What a compiled build does not
# allow (the marker `interpreted`), and these again, meet the sources as they are.
IN_COMPILED := cd build/compiled && ../../
# Collecting only these files takes a fraction of the time.
FILES_WITH_INTERPRETED_MARK = $(shell grep -rlw --include='test_*.py' interpreted tests | sort)
INTERPRETED_TESTS := tests/core/test_scripts.py tests/core/replication/test_writes.py \
  tests/link tests/node/worker/datapath/test_peer_writes.py tests/node/worker/datapath/test_client_writes.py \
  tests/e2e/test_crashes.py::test_primary_killed_and_the_other_promoted_loses_nothing
# These meet little of the hot path, so `make test` runs them only while it waits for the compiler.
COLD_TESTS := tests/api tests/attach tests/cli tests/cluster tests/config tests/control tests/deploy \
  tests/etcd tests/meta tests/pacemaker tests/store tests/undo tests/wording
ALL_INTERPRETED_TESTS := tests/core tests/link tests/node/worker/datapath/test_peer_writes.py tests/node/worker/datapath/test_client_writes.py \
  tests/e2e/test_crashes.py::test_primary_killed_and_the_other_promoted_loses_nothing \
  tests/e2e/test_crashes.py::test_secondary_killed_during_its_resync_continues_it
# What an event loop can make a difference to: `make test-all` runs it again on the standard library's.
LOOP_TESTS := tests/interop tests/node tests/nbdserver tests/link $(patsubst %,tests/e2e/test_%.py, \
  bad_network crashes disk_errors first_sync frozen_nodes full_disk nbd_tls peer_tls switching wire workers)
# An emulated machine keeps both cores busy: beside other tests, its commands time out.
PACKAGE_TESTS := tests/e2e/test_debian_package.py
EMULATED_TESTS := tests/e2e/test_init_system.py tests/e2e/test_cluster_systemd.py $(PACKAGE_TESTS)
# The slow tests that guard the five guarantees.
GUARD_TESTS := tests/e2e/test_failover.py tests/e2e/test_power_loss.py tests/e2e/test_wrong_disk.py \
  tests/compat/test_mixed_pair.py tests/sim/test_mutants.py
# Seeds for `make sim`; none: new ones until it is stopped. How many processes it takes.
SEEDS ?=
JOBS ?= 2
# How long `make torture` goes on, or `make fuzz` with each of its targets (90, 10m, 2h), how many rounds
# of torture, and the seed that decides what they do, if given. Torture without either goes on until stopped.
DURATION ?=
ROUNDS ?=
SEED ?=
# `make torture ENGINE=etcd` runs with automatic failover and no operator, and ENGINE=cluster on four nodes.
ENGINE ?=
# How many samples of each figure a benchmark takes; none: as many as its suite says.
REPETITIONS ?=
REPEATED := $(if $(REPETITIONS),--repetitions $(REPETITIONS))
export PATH := $(CURDIR)/.venv/bin:$(PATH):/usr/sbin:/sbin

.PHONY: help setup demo deb lint test test-guards test-all bench-quick bench bench-full bench-scale \
  bench-failover bench-operations bench-micro sim torture fuzz cases screenshot clean

help: ## this list
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /  make \1\t/' | expand -t 20

setup: ## virtual environment, Python packages, Debian packages (quick when done)
	@deploy/setup/setup.sh

demo: ## two nodes and etcd on this machine: kill the primary, watch the other take over
	@deploy/setup/setup.sh demo
	@$(PYTHON) deploy/demo/demo.py

deb: ## the Debian package for this machine's release, in dist/ (docs/operations/install.md)
	@deploy/setup/setup.sh deb
	@deploy/debian/build.sh dist

# The agents have no extension, and one has the package's name. So they need a run of their own.
TYPES := mypy && mypy --cache-dir=.mypy_cache/agents --scripts-are-modules \
  deploy/pacemaker/repl deploy/pacemaker/mount

STATIC_STEPS := "format" "ruff format --check ." "lint" "ruff check ." \
  "layers" "lint-imports --no-cache" "types" "$(TYPES)"

lint: setup ## format, lint, import layers and types
	@deploy/setup/run-steps.sh "make lint" $(STATIC_STEPS)

test: setup ## lint, types and the tests: about 15 minutes on two cores
	@deploy/setup/run-steps.sh "make test" \
	  "beside: compile" "REPL_OPT_LEVEL=0 deploy/setup/compile.sh" \
	  $(STATIC_STEPS) \
	  "interpreted" "$(PYTEST) -m 'not slow and interpreted' $(FILES_WITH_INTERPRETED_MARK)" \
	  "sources" "$(PYTEST) -m 'not slow and not interpreted' $(INTERPRETED_TESTS) $(COLD_TESTS)" \
	  "wait for: compile" "" \
	  "tests" "$(IN_COMPILED)$(PYTEST) -m 'not slow and not interpreted' $(COLD_TESTS:%=--ignore %)"

test-guards: setup ## the slow tests that CI adds: failover, power loss, wrong disks, two releases, mutants
	@deploy/setup/run-steps.sh "make test-guards" \
	  "compile" "REPL_OPT_LEVEL=0 deploy/setup/compile.sh" \
	  "guards" "$(IN_COMPILED)$(PYTEST) -m slow $(GUARD_TESTS)"

test-all: ## every test, or a share of them: PART=2/6
	@deploy/setup/setup.sh slow
	@deploy/setup/run-steps.sh "make test-all" \
	  "beside: package" "$(ONE_PYTEST) $(PACKAGE_TESTS) -k lintian" \
	  "compile" "deploy/setup/compile.sh" \
	  "simulator" "$(IN_COMPILED)$(ONE_PYTEST) -n 2 --dist worksteal -o timeout=3600 -m 'not interpreted' tests/sim" \
	  "wait for: package" "" \
	  "machines" "$(ONE_PYTEST) $(EMULATED_TESTS) -k 'not lintian'" \
	  $(if $(filter 1/%,$(or $(PART),1/1)),$(STATIC_STEPS)) \
	  "interpreted" "$(PYTEST) -m interpreted tests" \
	  "sources" "$(PYTEST) -m 'not slow and not interpreted' $(ALL_INTERPRETED_TESTS)" \
	  "tests" "$(IN_COMPILED)$(PYTEST) -m 'not interpreted' $(EMULATED_TESTS:%=--ignore %) --ignore tests/sim" \
	  "asyncio" "export REPL_EVENT_LOOP=asyncio; $(IN_COMPILED)$(PYTEST) -m \
	    'not slow and not interpreted' $(LOOP_TESTS)"

cases: setup ## known cases and the tests that cover them: build/cases/*.md
	@$(PYTHON) -m tests.meta.tables

screenshot: ## the README's picture of the web page, from real nodes: docs/web.png
	@deploy/setup/setup.sh slow
	@$(PYTHON) -m tests.e2e.web.screenshot docs/web.png

bench-quick: ## the published table: the disk, PostgreSQL and the cache, beside QEMU; as root, 6 minutes
	@deploy/setup/setup.sh bench
	@deploy/setup/compile.sh
	@$(PYTHON) -m bench run quick $(REPEATED)

bench: ## about 70 cells in 15 minutes: build/bench/standard.{json,md,svg} (bench/README.md)
	@deploy/setup/setup.sh bench
	@deploy/setup/compile.sh
	@$(PYTHON) -m bench run standard $(REPEATED)

bench-full: ## every row, in samples of 5 s, under two hours: build/bench/full.{json,md,svg}
	@deploy/setup/setup.sh bench
	@deploy/setup/compile.sh
	@$(PYTHON) -m bench run full $(REPEATED)

bench-scale: ## what grows with volumes, clients, dirty blocks; how long changes of state take
	@deploy/setup/setup.sh bench
	@deploy/setup/compile.sh
	@$(PYTHON) -m bench scale $(REPEATED)

bench-failover: ## power cuts, switches, crashes, sick nodes and a saturated machine; as root, an hour
	@deploy/setup/setup.sh bench
	@deploy/setup/compile.sh
	@$(PYTHON) -m bench failover $(REPEATED)

bench-operations: setup ## what a reload, a grow, a verify, the histograms and replctl status cost; 3 minutes
	@deploy/setup/compile.sh
	@$(IN_COMPILED)$(PYTHON) -m bench.operations

bench-micro: setup ## what the Python between two system calls costs (bench/README.md)
	@deploy/setup/compile.sh
	@$(IN_COMPILED)$(PYTHON) -m pytest -q bench/micro*.py --benchmark-only \
	  --benchmark-columns=min,median,ops

sim: setup ## simulated faults until stopped, or make sim SEEDS=1..1000
	@deploy/setup/compile.sh
	@$(IN_COMPILED)$(PYTHON) -m tests.sim --jobs $(JOBS) $(if $(SEEDS),--seeds $(SEEDS))

torture: setup ## real nodes under random kills, stops, cuts and full disks until stopped, or ROUNDS=200, DURATION=2h, ENGINE=etcd
	@deploy/setup/compile.sh
	@$(IN_COMPILED)$(PYTHON) -m tests.torture $(if $(DURATION),--duration $(DURATION)) \
	  $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(SEED),--seed $(SEED)) $(if $(ENGINE),--engine $(ENGINE))

# An hour for each target would be most of a night.
fuzz: setup ## hostile bytes for every decoder: make fuzz DURATION=10m SEED=7 TARGET=nbd-handshake JOBS=2
	@deploy/setup/setup.sh fuzz
	@$(PYTHON) -m tests.fuzz $(if $(DURATION),--duration $(DURATION)) \
	  $(if $(SEED),--seed $(SEED)) $(if $(JOBS),--jobs $(JOBS)) $(addprefix --target ,$(TARGET))

clean: ## remove everything that set-up and tests made here
	@rm -rf .venv .cache build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis \
	  .benchmarks .coverage .coverage.* htmlcov
	@find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +
