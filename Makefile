# Every target does all of its own set-up: a fresh Debian 12 or 13 needs python3 (3.11 or newer) with pip
# and venv, gcc, make and git, and nothing more.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

PYTHON := .venv/bin/python
# How many test processes run side by side.
# Tests of real daemons wait about half of their time, so two cores are enough for four.
TEST_WORKERS ?= 4
# `make test-all PART=2/4` runs a quarter of that target's tests.
PART ?=
# RESUME=1 runs only the tests that failed or did not run when the same target and part last ran.
RESUME ?=
# The slice of the mutants that `make test-guards` or `make mutants` runs, in place of the commit's or all.
SLICE ?=
# STORED=1 keeps `make mutants` to those with a stored plan or seed.
STORED ?=
JOURNALS := $(CURDIR)/.cache/journals
JOURNAL = $(JOURNALS)/$@$(if $(PART),-$(subst /,-of-,$(PART)))
RUN_STEPS = $(if $(filter 1,$(RESUME)),,rm -rf '$(JOURNAL)';) deploy/setup/run-steps.sh "make $@"
# run-steps.sh sets STEP. tests/tiers/rules.py gives each test its tier.
PYTEST_ARGUMENTS = -m pytest -q --journal='$(JOURNAL)'/\$$STEP.jsonl$(if $(PART), --part $(PART))$(if $(SLICE), --slice $(SLICE))
ONE_PYTEST = $(PYTHON) $(PYTEST_ARGUMENTS)
PYTEST = $(ONE_PYTEST) -n $(TEST_WORKERS) --dist worksteal
# In the first two tiers no file takes long, and a file's tests may share their daemons.
PYTEST_BY_FILE = $(ONE_PYTEST) -n $(TEST_WORKERS) --dist loadfile --no-loadscope-reorder
# With the lane, real daemons send few requests through Python. These run again without it.
PYTHON_PATH_TESTS := $(addprefix tests/e2e/,replication/test_crashes.py replication/test_first_sync.py \
  replication/test_frozen_nodes.py replication/test_power_loss.py::test_lone_power_cut \
  disks/test_disk_errors.py disks/test_full_disk.py mounts/test_attachments.py \
  network/test_nbd_late_writes.py network/test_peer_tls.py network/test_wire.py) \
  $(addprefix tests/interop/,test_libnbd_async.py test_libnbd_binding.py test_over_tls.py)
WITHOUT_LANE := export REPL_LANE=off;
# What an event loop can make a difference to. It runs again on the standard library's.
LOOP_TESTS := tests/interop tests/node tests/nbdserver tests/link $(wildcard $(patsubst %,tests/e2e/*/test_%.py, \
  bad_network crashes disk_errors first_sync frozen_nodes full_disk nbd_tls peer_tls switching wire workers))
# The C modules, also those of the daemons, run under ASan and UBSan, which makes all of it slower.
SANITIZED_PYTEST = REPL_TEST_PATIENCE=$(or $(REPL_TEST_PATIENCE),3) \
  $(PYTHON) deploy/setup/sanitize.py $(PYTEST_ARGUMENTS) -n 2
# What `make test-sanitized` runs, and the part of it that CI runs.
SANITIZED_UNIT_TESTS := tests/core/test_wire_in_c.py tests/nbdserver/linux/test_calls.py \
  tests/core/model/test_in_bulk.py tests/lane tests/sim/lane
TESTS ?= $(SANITIZED_UNIT_TESTS) tests/attach/client/test_native_loop.py \
  tests/fuzz/test_lane.py tests/node/worker/datapath/lane \
  $(addprefix tests/e2e/replication/test_,crashes.py crash_keeps_good_data.py power_loss.py)
SANITIZED_GUARDS := $(SANITIZED_UNIT_TESTS) tests/attach/client/test_fuse_relay.py \
  tests/fuzz/test_lane.py::test_both_paths_agree_on_the_first_seeds_and_the_lane_carries_its_part \
  tests/e2e/replication/test_crashes.py::test_primary_killed_and_the_other_promoted_loses_nothing
# Where the tests are that `ROTATING` in tests/tiers/rules.py names.
MUTANT_TESTS := tests/sim/test_mutants.py tests/orders tests/backup/model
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
# Without cached bytecode, each worker of each step compiles all tests anew.
unexport PYTHONDONTWRITEBYTECODE
export PATH := $(CURDIR)/.venv/bin:$(PATH):/usr/sbin:/sbin

.PHONY: help setup demo deb docs lint test test-guards test-all test-release test-sanitized mutants durations bench-quick bench \
  bench-full bench-scale bench-failover bench-operations bench-micro sim sim-orders torture fuzz cases screenshot clean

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

docs: ## the manual as a site with search: build/html/index.html
	@deploy/setup/setup.sh docs
	@deploy/site/build.sh .cache/site/bin/python . build

# The agents have no extension, and one has the package's name. So they need a run of their own.
TYPES := mypy && mypy --cache-dir=.mypy_cache/agents --scripts-are-modules \
  deploy/pacemaker/repl deploy/pacemaker/mount

STATIC_STEPS := "format" "ruff format --check ." "lint" "ruff check ." \
  "layers" "lint-imports --no-cache" "C" "$(PYTHON) deploy/setup/check_c.py lint" \
  "Perl" "deploy/setup/check-perl.sh" "types" "$(TYPES)"

lint: setup ## format, lint, import layers, the C and Perl linters, and types
	@deploy/setup/run-steps.sh "make lint" $(STATIC_STEPS)

# The core that mypy leaves idle compiles the tests. An error in them shows in the last step.
test: setup ## lint, types, the quick tests and a few of real daemons: under 5 minutes on two cores
	@$(RUN_STEPS) "beside: bytecode" "$(PYTHON) -m pytest --collect-only >/dev/null || true" \
	  $(STATIC_STEPS) "wait for: bytecode" "" "tests" "$(PYTEST_BY_FILE) -m tier_quick"

test-guards: setup ## what CI adds: other clients, each feature under faults, arm64 and the sanitizers
	@$(RUN_STEPS) \
	  "arm64" "$(PYTHON) deploy/setup/check_c.py arm64" \
	  "tests" "$(PYTEST_BY_FILE) -m tier_ci" \
	  "python-path" "$(WITHOUT_LANE) $(PYTEST_BY_FILE) -m 'tier_quick or tier_ci' $(PYTHON_PATH_TESTS)" \
	  "sanitized" "$(SANITIZED_PYTEST) $(SANITIZED_GUARDS)"

test-all: ## the slow tests that CI leaves out; in parts with PART=1/4, and what is left with RESUME=1
	@deploy/setup/setup.sh slow
	@$(RUN_STEPS) \
	  "simulator" "$(PYTEST) -n 2 -o timeout=3600 -m tier_all tests/sim" \
	  "tests" "$(PYTEST) -m tier_all --ignore tests/sim"

test-release: ## emulated machines, packages, pods, browser, benchmarks, second event loop; PART, RESUME
	@deploy/setup/setup.sh release
	@$(RUN_STEPS) \
	  "alone" "$(ONE_PYTEST) -m 'tier_release and alone'" \
	  "tests" "$(PYTEST) -n 2 -m 'tier_release and not alone'" \
	  "python-path" "$(WITHOUT_LANE) $(PYTEST) -m 'tier_quick or tier_ci' -k 'not lane' tests/e2e tests/interop" \
	  "sanitized" "$(SANITIZED_PYTEST) $(TESTS)" \
	  "asyncio" "export REPL_EVENT_LOOP=asyncio; $(PYTEST) -m 'not slow' $(LOOP_TESTS)"

test-sanitized: setup ## real crashes with the C modules under ASan and UBSan; TESTS=... picks others
	@$(RUN_STEPS) "sanitized" "$(SANITIZED_PYTEST) $(TESTS)"

mutants: setup ## every mutant that CI can pick; STORED=1 for the stored plans and seeds, or SLICE=3
	@$(RUN_STEPS) "mutants" "$(PYTEST) -n $(JOBS) -m 'rotating$(if $(SLICE), and tier_ci)' \
	  $(if $(filter 1,$(STORED)),-k test_a_stored) $(MUTANT_TESTS)"

durations: setup ## record how long each test took in the last runs, which decides tiers and parts
	@$(PYTHON) -m tests.tiers.durations '$(JOURNALS)'

cases: setup ## known cases and the tests that cover them: build/cases/*.md
	@$(PYTHON) -m tests.meta.tables

screenshot: ## the README's picture of the web page, from real nodes: docs/web.png
	@deploy/setup/setup.sh release
	@$(PYTHON) -m tests.e2e.web.screenshot docs/web.png

bench-quick: ## the published table: the disk and PostgreSQL, beside the C baseline and QEMU; as root, 9 minutes
	@deploy/setup/setup.sh bench
	@$(PYTHON) -m bench run quick $(REPEATED)

bench: ## about 70 cells in 15 minutes: build/bench/standard.{json,md,svg} (bench/README.md)
	@deploy/setup/setup.sh bench
	@$(PYTHON) -m bench run standard $(REPEATED)

bench-full: ## every row, in samples of 5 s, under two hours: build/bench/full.{json,md,svg}
	@deploy/setup/setup.sh bench
	@$(PYTHON) -m bench run full $(REPEATED)

bench-scale: ## what grows with volumes, clients, dirty blocks; how long changes of state take
	@deploy/setup/setup.sh bench
	@$(PYTHON) -m bench scale $(REPEATED)

bench-failover: ## power cuts, switches, crashes, sick nodes and a saturated machine; as root, an hour
	@deploy/setup/setup.sh bench
	@$(PYTHON) -m bench failover $(REPEATED)

bench-operations: setup ## what a reload, a grow, a verify, the histograms and replctl status cost; 3 minutes
	@$(PYTHON) -m bench.operations

bench-micro: setup ## what the Python between two system calls costs (bench/README.md)
	@$(PYTHON) -m pytest -q bench/micro*.py --benchmark-only \
	  --benchmark-columns=min,median,ops

sim: setup ## simulated faults until stopped, or make sim SEEDS=1..1000
	@$(PYTHON) -m tests.sim --jobs $(JOBS) $(if $(SEEDS),--seeds $(SEEDS))

sim-orders: setup ## simulated orders on the catalogue until stopped, or make sim-orders SEEDS=1..100
	@$(PYTHON) -m tests.orders $(if $(SEEDS),--seeds $(SEEDS))

torture: setup ## real nodes under random kills, stops, cuts and full disks until stopped, or ROUNDS=200, DURATION=2h, ENGINE=etcd
	@$(PYTHON) -m tests.torture $(if $(DURATION),--duration $(DURATION)) \
	  $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(SEED),--seed $(SEED)) $(if $(ENGINE),--engine $(ENGINE))

# An hour for each target would be most of a night.
fuzz: setup ## hostile bytes for every decoder: make fuzz DURATION=10m SEED=7 TARGET=nbd-handshake JOBS=2
	@deploy/setup/setup.sh fuzz
	@$(PYTHON) -m tests.fuzz $(if $(DURATION),--duration $(DURATION)) \
	  $(if $(SEED),--seed $(SEED)) $(if $(JOBS),--jobs $(JOBS)) $(addprefix --target ,$(TARGET))

clean: ## remove everything that set-up and tests made here
	@rm -rf .venv .cache build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis \
	  .benchmarks .coverage .coverage.* htmlcov
	@find repl nbdserver -name '*.so*' -delete
	@find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +
