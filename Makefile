# Every target sets up what it needs in .venv; `make PYTHON=python3.13 …` chooses the interpreter.
# The default is the distribution's, if it can build the project: pyenv's, for one, is a fifth slower.
CAN_BUILD = import ensurepip, os, sys, sysconfig; assert sys.version_info >= (3, 11); \
	os.stat(sysconfig.get_path("include") + "/Python.h")
PYTHON ?= $(shell /usr/bin/python3 -c '$(CAN_BUILD)' 2>/dev/null && echo /usr/bin/python3 || echo python3)
VENV   ?= .venv
BIN    := $(VENV)/bin
DLEDGER := $(BIN)/dledger# the servers and the command line: some 95 MB
READY   := $(BIN)/ruff# comes with the extra `dev`, which checks, tests and benchmarks need: some 405 MB
INSTALL := $(BIN)/python -m pip install --disable-pip-version-check --editable

# Tests start hundreds of processes; without cached bytecode each would compile every module.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help setup dev cluster check pytest pytest-pure test test-all test-console test-integrations image test-container
.PHONY: manifest test-kubernetes monitoring sanitize fuzz dist test-wheel sim chaos bench bench-scale bench-versus
.PHONY: bench-forwarding bench-client bench-dev bench-console bench-peers test-stable-clients interop interop-grpc clean

help:            ## this list
	@sed -n 's/^\([a-z-]*\):[^#]*## /\1\t/p' $(MAKEFILE_LIST) | expand -t 19

$(DLEDGER): pyproject.toml $(wildcard dledger_py/native/*.[ch])
	@echo "Installing dledger-py and what it needs into $(VENV) (about 95 MB, once)"
	test -x $(BIN)/pip || $(PYTHON) -m venv $(VENV)
	$(INSTALL) .
	@touch $@

$(READY): pyproject.toml | $(DLEDGER)
	@echo "Installing the tools for checks, tests and benchmarks into $(VENV) (about 310 MB, once)"
	$(INSTALL) '.[dev]'
	@touch $@

setup: $(READY)  ## a virtual environment in .venv with everything

dev: $(DLEDGER)  ## a broker for development in one process, in memory, until Ctrl-C
	@$(DLEDGER) dev

GROUPS ?= 1
cluster: $(DLEDGER)  ## three brokers and a name server on this machine, until Ctrl-C: GROUPS=…
	@$(DLEDGER) cluster up --data data/cluster$(if $(filter-out 1,$(GROUPS)),-$(GROUPS)) --groups $(GROUPS)

check: $(READY)  ## format, lint, types, import contracts
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy --num-workers auto
	$(BIN)/lint-imports

# Tests with real processes wait for much of their time.
WORKERS ?= $(shell expr $$(nproc) + 3)
pytest: $(READY)
	$(BIN)/python -m pytest --numprocesses $(WORKERS) --dist loadfile --no-loadscope-reorder $(PYTEST_OPTIONS)

pytest-pure: $(READY)
	DLEDGER_PURE=1 $(BIN)/python -m pytest --quiet $(PYTEST_OPTIONS) tests/broker/test_fast_*.py \
		tests/broker/test_pulling.py tests/ledger/test_peer_frames.py

test: $(READY)   ## the checks and every test, with a sample of crash points and simulation seeds
	@$(MAKE) --no-print-directory --jobs 2 check pytest pytest-pure

test-all:        ## the same with every crash point and simulation seed, and at full size
	@$(MAKE) --no-print-directory test PYTEST_OPTIONS=--exhaustive

test-console: $(READY)  ## the console's pages in Chromium, with pictures in build/console (needs chromium, chromedriver)
	$(INSTALL) '.[browser]' --quiet
	$(BIN)/python -m pytest tests/console/browser/check_*.py

test-integrations: $(READY)  ## the examples for FastAPI, Flask and Celery, with their released packages
	$(INSTALL) '.[integrations]' --quiet
	$(BIN)/python -m pytest tests/integrations/check_examples.py

IMAGE ?= dledger-py
image:           ## the container image: IMAGE=… BASE=… (needs buildah)
	buildah build --layers --file deploy/Containerfile --tag $(IMAGE) $(if $(BASE),--build-arg BASE=$(BASE)) .

test-container: $(READY) image  ## that image, and clients in other network namespaces: BASE=… (needs root, ip, curl)
	IMAGE=$(IMAGE) $(BIN)/python -m pytest tests/dev/check_container.py

manifest: $(READY)  ## generate deploy/kubernetes/dledger.yaml from the Helm chart (needs helm)
	$(BIN)/python -m tests.kubernetes.manifest

test-kubernetes: $(READY)  ## the Helm chart on a real control plane, with its pods as processes (needs root, nft, and conda-forge's helm, Kubernetes, etcd)
	$(BIN)/python -m tests.kubernetes $(PYTEST_OPTIONS)

monitoring: $(READY)  ## Prometheus scrapes a cluster, each alert is caused, dashboards are queried: DASHBOARD=… (needs prometheus)
	$(BIN)/python -m tests.monitoring.live $(if $(DASHBOARD),--dashboard $(DASHBOARD))

SANITIZED  := build/sanitized
SANITIZERS := -fsanitize=address,undefined -fno-sanitize-recover=all
sanitize: $(READY)  ## the tests of the compiled code under the address and behaviour sanitizers (needs gcc)
	rm -rf $(SANITIZED) && mkdir -p $(SANITIZED) && cp -rL dledger_py pyproject.toml $(SANITIZED)
	tar -c --exclude=interop tests | tar -xC $(SANITIZED)
	gcc $(SANITIZERS) -O1 -g -Wall -Wextra -Werror -shared -fPIC dledger_py/native/*.c \
		-I$$($(BIN)/python -c "import sysconfig; print(sysconfig.get_path('include'))") \
		-o $(SANITIZED)/dledger_py/native/_hot_path.abi3.so
	cd $(SANITIZED) && LD_PRELOAD=$$(gcc -print-file-name=libasan.so) ASAN_OPTIONS=detect_leaks=0 \
		PYTHONMALLOC=malloc $(abspath $(BIN))/python -m pytest --exhaustive --capture=sys \
		-m 'not e2e' tests/native

FUZZ_SECONDS ?= 600
CLANG ?= clang
fuzz: $(READY)   ## coverage-guided fuzzers on the network parsers: TARGETS=… FUZZ_SECONDS=… INPUT=… CLANG=… (needs clang)
	$(INSTALL) '.[fuzz]' --quiet
	$(BIN)/python -m tests.fuzz --seconds $(FUZZ_SECONDS) --clang $(CLANG) $(if $(INPUT),--input $(INPUT)) $(TARGETS)

dist: $(READY)   ## the source archive, and a wheel for this platform and Python 3.11 or newer, in dist/
	rm -rf dist && $(BIN)/python -m build
	$(BIN)/python -m zipfile --list dist/*.whl | grep _hot_path

NEWEST_PYTHON ?= python3.14
OLDEST_PYTHON ?= python3.11
WHEEL := build/wheel
test-wheel: $(READY)  ## build the wheel with one Python and test it with another: NEWEST_PYTHON=… OLDEST_PYTHON=…
	@for python in $(NEWEST_PYTHON) $(OLDEST_PYTHON); do $$python -c '$(CAN_BUILD)' || { \
		echo "$$python is missing, or has no venv module or no headers. Set NEWEST_PYTHON and OLDEST_PYTHON."; exit 1; }; done
	rm -rf $(WHEEL) && $(BIN)/python -m build --sdist --outdir $(WHEEL)
	$(NEWEST_PYTHON) -m venv $(WHEEL)/newest && $(OLDEST_PYTHON) -m venv $(WHEEL)/oldest
	$(WHEEL)/newest/bin/python -m pip wheel --quiet --no-deps --no-cache-dir --wheel-dir $(WHEEL) $(WHEEL)/*.tar.gz
	$(WHEEL)/oldest/bin/python -m pip install --quiet "$$(echo $(WHEEL)/*.whl)[test]" hypothesis trustme
	tar -c --exclude=interop tests pyproject.toml | tar -xC $(WHEEL)
	cd $(WHEEL) && oldest/bin/python -m pytest -m 'not e2e' tests/native

SEED ?= 1
RUNS ?= 200
WHOLE_RUNS ?= 10
SIM_LENGTH = $(if $(HOURS),--hours $(HOURS),--runs $(RUNS))
sim: $(READY)    ## simulated clusters under faults: SEED=… RUNS=… or HOURS=…, WHOLE=1, MUTANTS=1
	$(if $(WHOLE),,$(BIN)/python -m chaos.sim --seed $(SEED) --profile all --members 3 5 $(SIM_LENGTH))
	$(BIN)/python -m chaos.sim.nodes --seed $(SEED) --members 3 5 \
		$(if $(WHOLE),$(SIM_LENGTH),--runs $(WHOLE_RUNS))
	$(if $(MUTANTS),$(BIN)/python -m chaos.sim.mutants)

SCENARIO ?= $(if $(CLIENTS),apache-clients,leader-kills)
CHAOS = $(if $(TIMES),--times $(TIMES)) $(if $(NODES),--nodes $(NODES)) \
	$(if $(ALL),--all) $(if $(ONE_WAY),--one-way) $(if $(WHO),--who $(WHO)) \
	$(if $(filter-out 1,$(GROUPS)),--groups $(GROUPS)) $(if $(CLIENTS),--clients $(CLIENTS)) \
	$(if $(FAULT),--fault $(FAULT)) $(if $(filter 0,$(STABLE)),--no-stable-address) \
	$(if $(filter-out 0,$(WRITE_ONLY_NAMES)),--write-only-names)
chaos: $(READY)  ## hurt a real cluster under load: SCENARIO=… TIMES=… NODES=… GROUPS=…; under Apache's clients: CLIENTS=… FAULT=… STABLE=0
	$(BIN)/python -m chaos $(SCENARIO) $(CHAOS)

bench: $(READY)  ## throughput and latency of a local cluster, both flush policies
	$(BIN)/python -m bench

RUN ?= queues
bench-scale: $(READY)  ## whether size costs anything: RUN=queues, connections, log, snapshot or soak (needs cc)
	$(BIN)/python -m bench.scale $(RUN)

bench-versus: $(READY)  ## this checkout beside another, in turn: WITH=../other, SIGNED=1 (needs cc, and its environment)
	$(BIN)/python -m bench.versus $(WITH) $(if $(SIGNED),--signed)

bench-forwarding: $(READY)  ## the processor time of sends that a follower forwards (needs cc)
	$(BIN)/python -m bench.forwarding

bench-client: $(READY)  ## the processor time a send costs the client, under Trio and asyncio
	$(BIN)/python -m bench.client

bench-dev: $(READY)  ## how soon `dledger dev` is ready
	$(BIN)/python -m bench.dev

bench-console: $(READY)  ## the console's pages over 10,000 topics, and its cost to a loaded cluster (needs cc)
	$(BIN)/python -m bench.console

ROUNDS ?= 3
BENCH_PEERS = --rounds $(ROUNDS) $(if $(PEERS),--peers $(PEERS)) \
	$(if $(WORKLOADS),--workloads $(WORKLOADS)) $(if $(SCALE),--scale $(SCALE)) \
	$(if $(OUT),--out $(OUT)) $(if $(CACHE),--cache $(CACHE))
bench-peers: $(READY)  ## ours and others (RocketMQ, Kafka, RabbitMQ, NATS) in turn: ROUNDS=… PEERS=… WORKLOADS=… SCALE=… OUT=…
	$(BIN)/python -m bench.peers $(BENCH_PEERS)

INTEROP = $(if $(CLIENTS),--clients $(CLIENTS)) $(if $(SCENARIOS),--scenarios $(SCENARIOS)) \
	$(if $(CHECKS),--checks $(CHECKS)) $(if $(filter-out 0,$(SECURE)),--secure) \
	$(if $(filter 0,$(STABLE)),--no-stable-address)
test-stable-clients: $(READY)  ## our client and mqadmin through a stable address (needs haproxy, and the builds of make interop)
	$(BIN)/python -m pytest -n0 -o "pythonpath=. tests/interop" tests/e2e/check_stable_address_client.py tests/interop/mqadmin_round_robin.py

interop: $(READY)  ## unmodified Apache clients against a cluster (needs go, node, mvn): GROUPS=… CLIENTS=… SCENARIOS=… CHECKS=… SECURE=1 STABLE=0
	$(BIN)/python tests/interop/run.py --groups $(GROUPS) $(INTEROP)

interop-grpc: $(READY)  ## only its gRPC clients, and our proxy beside Apache's: CLIENTS=… CHECKS=… SECURE=1
	$(BIN)/python tests/interop/run.py --groups $(GROUPS) --scenarios grpc $(INTEROP)

clean:           ## remove caches and the environment; keeps data/
	rm -rf $(VENV) build dist *.egg-info dledger_py/native/*.so
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
