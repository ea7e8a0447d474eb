# Every target sets up what it needs in .venv; PYTHON=python3.14 make test chooses the interpreter.

PYTHON ?= python3
# One more worker than cores, because many tests wait for other processes.
PARALLEL ?= -n $(shell echo $$(($$(env -u OMP_NUM_THREADS nproc) + 1))) --dist worksteal
VENV := .venv
BIN := $(VENV)/bin
PYTEST := $(BIN)/python -m pytest -q --require-dependencies
READY := $(VENV)/.ready
TORCH_READY := $(VENV)/.torch-ready
INTEGRATIONS_READY := $(VENV)/.integrations-ready
COMPILED := $(VENV)/.compiled
ALL_COMPILED := $(VENV)/.all-compiled
# Large modules that only the tests' subprocesses import, or that PyTorch imports on first use.
LATE_IMPORTS := torch._dynamo, torch.distributed.checkpoint, torch.distributed.fsdp, torch.distributed.run
# The pip arguments that install PyTorch, for example with the --index-url of a CPU-only build.
TORCH ?= torch==2.16.0
TORCH_VERSIONS ?= 2.6 2.7 2.8 2.9 2.10 2.11 2.12 2.13 2.14 2.15 2.16
PIP_INSTALL := -m pip install --quiet --disable-pip-version-check --no-compile
PINNED := --constraint constraints/tests.txt
REQUIREMENTS := pyproject.toml constraints/tests.txt
PEERS := .venv-peers
PY311 := .venv-py311
OLDEST := .venv-oldest
NEWEST := .venv-newest
CUDA := .venv-cuda
CUDA_LEGACY := .venv-cuda-legacy
# Python 3.10 if it is installed, directly or with pyenv. Before 3.10.15, a forked loader worker can deadlock.
OLDEST_PYTHON ?= $(shell PYENV_VERSION=3.10 python3.10 -c 'import sys; print(sys.executable)' 2>/dev/null || echo $(PYTHON))
# torchft, Ignite, NVRx and PyTorch 2.14 have no builds for Python 3.15, so their tests and the benchmarks use 3.11.
PY311_PYTHON ?= $(shell PYENV_VERSION=3.11 python3.11 -c 'import sys; print(sys.executable)' 2>/dev/null)
PY311_TORCH := torch==2.13.0
CHECK_PY311 = test -n '$(PY311_PYTHON)' || { echo 'This target needs Python 3.11. Install it, or set PY311_PYTHON.' >&2; exit 1; }
CHECK_PYTHON = $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 10) and f"ProcGuard needs Python 3.10 or newer; {sys.executable} is {sys.version.split()[0]}. Run PYTHON=python3.15 make ...")'
# Where this is set, each of the hundreds of processes that the tests start compiles all our modules anew.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: demo example help test check bench screenshots lint format clean
.NOTPARALLEL: # the tests measure nothing, but their summary should be the last thing said

demo: $(READY) ## Train four replicas, kill one, and watch the job recover
	$(BIN)/procguard demo

example: $(VENV)/.example-ready ## Fine-tune a model through a kill, and compare its weights with torchrun's
	$(BIN)/python examples/compare_with_torchrun.py

$(VENV)/.example-ready: $(REQUIREMENTS) $(TORCH_READY)
	$(BIN)/python $(PIP_INSTALL) $(PINNED) --editable '.[transformers]'
	touch $@

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-20s %s\n", $$1, $$2 }' Makefile

# docs/project/testing.md explains the three tiers.
test: $(COMPILED) ## Test the core and the PyTorch adapter, without their slow tests
	$(PYTEST) --tier=core $(PARALLEL)

.PHONY: test-all test-rest test-py311 test-environments test-without-torch test-fast test-oldest
.PHONY: nemesis release-check

test-all: test test-rest test-py311 ## Also run the slow tests and the integrations, as CI does (needs root)

test-rest: $(ALL_COMPILED) ## Run only the slow tests and the integrations that support Python 3.15
	$(PYTEST) --tier=ci -m 'not alone' $(PARALLEL)
	$(PYTEST) --tier=ci -m alone

test-py311: $(PY311)/.ready ## Test with torchft and Ignite, on Python 3.11
	$(PY311)/bin/python -m pytest -q --require-dependencies --py311 $(PARALLEL)

$(PY311)/.ready: $(REQUIREMENTS)
	@$(CHECK_PY311)
	test -x $(@D)/bin/python || $(PY311_PYTHON) -m venv $(@D)
	$(@D)/bin/python $(PIP_INSTALL) $(PINNED) $(PY311_TORCH)
	$(@D)/bin/python $(PIP_INSTALL) $(PINNED) hypothesis msgpack parameterized pytest pytest-xdist pytorch-ignite \
		--editable '.[torch,torchft-nightly]'
	$(@D)/bin/python $(PIP_INSTALL) $(PINNED) --no-deps --upgrade --target $(@D)/torchft-stable torchft
	cp tests/harness/quick_start.pth $(@D)/lib/python*/site-packages
	$(@D)/bin/python -c 'import $(LATE_IMPORTS), torchft'
	touch $@

# The built wheel, in temporary environments. The first run downloads about 3 GB for the oldest PyTorch.
test-environments: $(READY) ## Test the built wheel on the oldest and the newest Python
	$(PYTHON) -m tests.environments
	$(BIN)/python -m tests.environments.transformers_versions

# PyTorch's private API, on each supported minor release. Downloads about 3 GB for each, and keeps none.
.PHONY: test-torch-versions
test-torch-versions: ## Test PyTorch's private API on each supported release
	@$(CHECK_PY311)
	set -e; directory=$$(mktemp -d); trap 'rm -rf "$$directory"' EXIT; \
		$(PY311_PYTHON) -m venv "$$directory"; "$$directory/bin/python" $(PIP_INSTALL) uv; \
		for version in $(TORCH_VERSIONS); do \
			echo "PyTorch $$version"; \
			"$$directory/bin/uv" pip install --quiet --no-cache --python "$$directory" "torch==$$version.*" '.[torch,test]'; \
			"$$directory/bin/python" -m pytest -q tests/adapters/torch/test_internals.py; \
		done

# Installs the package as a user would, and runs it outside the clone.
test-without-torch: ## Run the demo from an installation without PyTorch
	@$(CHECK_PYTHON)
	set -e; directory=$$(mktemp -d); trap 'rm -rf "$$directory"' EXIT; \
		$(PYTHON) -m venv "$$directory"; \
		"$$directory/bin/python" $(PIP_INSTALL) $(PINNED) '.[demo]'; \
		cd "$$directory"; \
		bin/python -c 'import importlib.util as u; assert not u.find_spec("torch"), "the core installed PyTorch"'; \
		bin/procguard demo

# The state machines, wire format, configuration, and architecture rules. Needs no PyTorch, browser, or Slurm.
test-fast: $(READY) ## Test only the state machines, the protocol and the configuration
	$(BIN)/python -m pytest -q $(PARALLEL) \
		tests/test_architecture.py tests/test_env.py tests/test_exit_codes.py tests/wire tests/config \
		tests/*/test_core*.py tests/*/*/test_core*.py tests/*/*/test_session*.py tests/*/*/test_rules*.py \
		tests/agent/discovery/test_hosting.py tests/agent/node/test_machine.py \
		tests/lighthouse/incidents tests/lighthouse/rendezvous tests/client/step \
		tests/guard/recovery/test_handler.py tests/guard/recovery/test_state.py

# The tests that exercise third-party packages, with each package at its declared lower bound.
# torchft needs a newer PyTorch, so .ci/run tests its lower bound instead.
test-oldest: $(OLDEST)/.ready ## Test with each dependency at its lower bound
	PATH="$(abspath $(OLDEST))/bin:$$PATH" python -m pytest -q $(PARALLEL) \
		tests/wire tests/transport tests/config tests/cli tests/demo/test_view.py tests/demo/test_train_digits.py \
		tests/web/routes tests/web/test_metrics.py tests/web/test_api_*.py tests/lighthouse/test_page_process.py \
		tests/adapters/torch tests/adapters/auto tests/adapters/lightning tests/adapters/transformers tests/no_harm \
		tests/adapters/torchelastic/test_store.py tests/adapters/test_framework_internals.py \
		tests/deploy/test_manifests.py tests/compatibility/test_released_examples.py

$(OLDEST)/.ready: pyproject.toml .ci/oldest.py
	@echo "Setting up $(OLDEST) with $$($(OLDEST_PYTHON) -V). The first run downloads about 3 GB for PyTorch."
	$(OLDEST_PYTHON) -m venv --clear $(OLDEST)
	$(OLDEST)/bin/python -m pip install --quiet --disable-pip-version-check uv tomli
	$(OLDEST)/bin/python .ci/oldest.py web demo torch lightning transformers test > $(OLDEST)/pins.txt
	$(OLDEST)/bin/uv pip install --quiet --python $(OLDEST) --constraint $(OLDEST)/pins.txt \
		--build-constraint $(OLDEST)/pins.txt --editable '.[lightning,transformers,test]'
	touch $@

# What a new user gets today, so the environment is never reused. Needs micromamba and g++, and downloads 3 GB.
.PHONY: test-newest
test-newest: ## Test the adapters and the emulator with the newest Python and packages
	rm -rf $(NEWEST)
	micromamba create --quiet --yes --prefix "$(abspath $(NEWEST))" --override-channels --channel conda-forge python pip
	$(NEWEST)/bin/python $(PIP_INSTALL) uv
	$(NEWEST)/bin/uv pip install --quiet --python $(NEWEST) --requirement constraints/integrations.in \
		--editable '.[bucket,lightning,test,transformers]'
	cp tests/harness/quick_start.pth "$$($(NEWEST)/bin/python -c 'import site; print(site.getsitepackages()[0])')"
	$(NEWEST)/bin/python -c 'import sys, $(LATE_IMPORTS); print("Python", sys.version, "PyTorch", torch.__version__)'
	PATH="$(abspath $(NEWEST))/bin:$$PATH" python -m pytest -q $(PARALLEL) -m 'not alone' tests/adapters tests/hook
	$(NEWEST)/bin/python -m tests.cuda -q $(PARALLEL)

# PyTorch and what it pins are left out, because they depend on the build. So is the URL of the package index.
# torchft stays at its declared lower bound, which test-oldest does not cover.
UPGRADE ?= --upgrade
COMPILE = $(BIN)/uv pip compile --quiet --universal --python-version 3.10 --no-annotate $(UPGRADE) \
	--custom-compile-command 'make constraints'
.PHONY: constraints
constraints: ## Pin the tests' packages to their newest versions (UPGRADE= keeps existing pins)
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python $(PIP_INSTALL) uv
	printf '%s\n' $(PY311_TORCH) torchft==0.2.0 torchft-nightly==2026.10.26 | $(COMPILE) --all-extras \
		pyproject.toml constraints/integrations.in - --output-file constraints/tests.txt
	sed -i -E '/^nvidia-ml-py=/b; /^(torch|triton|sympy|(cuda|nvidia)-[a-z0-9-]+)==/d' constraints/tests.txt
	$(COMPILE) constraints/trackers.in --output-file constraints/trackers.txt

# MODULE=snapshots.slots takes a minute or two. tests/mutation.py lists the modules.
.PHONY: mutants
mutants: $(TORCH_READY) $(READY) ## Plant bugs in MODULE, and list those that its tests miss
	$(BIN)/python $(PIP_INSTALL) $(PINNED) mutmut==3.10.0
	$(BIN)/python -m tests.mutation $(MODULE)

check: lint test ## Run lint and test, before you submit a change

# About four hours, on an idle machine. ONLY=quorum runs one benchmark, and ONLY=one_world.step one part.
bench: $(PEERS)/.ready ## Run the benchmarks (needs an idle machine)
	$(PEERS)/bin/python -m benchmarks.page --measure $(ONLY:%=--only %)

nemesis: $(INTEGRATIONS_READY) ## Inject seeded faults into real jobs (needs root)
	$(BIN)/python -m stress.nemesis
	$(BIN)/python -m stress.nemesis --checkpoints
	$(BIN)/python -m stress.nemesis --nodes
	$(BIN)/python -m stress.nemesis --bucket
	$(BIN)/python -m stress.nemesis --overlap
	$(BIN)/python -m stress.nemesis --one-world

# PART=one-world runs one part. SEED=n repeats the inputs of the fuzzers and nemesis.
release-check: $(ALL_COMPILED) ## Run every test that CI leaves out, the fuzzers and nemesis (needs root)
	$(if $(filter py311,$(or $(PART),py311)),$(MAKE) $(PY311)/.ready)
	$(if $(filter cuda,$(or $(PART),cuda)),$(MAKE) $(CUDA)/.ready)
	$(if $(filter cuda-legacy,$(or $(PART),cuda-legacy)),$(MAKE) $(CUDA_LEGACY)/.ready)
	$(BIN)/python -m tests.release_check $(PART) $(SEED:%=--seed=%)

# The CUDA build of PyTorch, on an emulator of the CUDA runtime and NCCL. Needs g++, but no GPU.
.PHONY: test-cuda
test-cuda: $(CUDA)/.ready ## Test the CUDA paths on an emulator
	$(CUDA)/bin/python -m tests.cuda -q $(PARALLEL)
	$(CUDA)/bin/python -m pytest -q tests/adapters/torch/test_internals.py

$(CUDA)/.torch-ready: constraints/requirements-emulator.txt
$(CUDA)/.torch-ready: CUDA_PYTHON = $(PYTHON)
$(CUDA)/.torch-ready: CUDA_TORCH := --requirement constraints/requirements-emulator.txt
# The last release whose default is the legacy NCCL backend. It has no build for Python 3.15.
$(CUDA_LEGACY)/.torch-ready: CUDA_PYTHON = $(or $(PY311_PYTHON),python3.11)
$(CUDA_LEGACY)/.torch-ready: CUDA_TORCH := torch==2.14.1
$(CUDA)/.torch-ready $(CUDA_LEGACY)/.torch-ready:
	@$(CHECK_PYTHON)
	@echo 'Setting up $(@D), once. The CUDA build of PyTorch takes about 6 GB.'
	test -x $(@D)/bin/python || $(CUDA_PYTHON) -m venv $(@D)
	$(@D)/bin/python $(PIP_INSTALL) $(PINNED) $(CUDA_TORCH)
	touch $@

$(CUDA)/.ready $(CUDA_LEGACY)/.ready: %/.ready: $(REQUIREMENTS) %/.torch-ready
	$(@D)/bin/python $(PIP_INSTALL) $(PINNED) hypothesis pytest pytest-xdist --editable '.[lightning,transformers]'
	cp tests/harness/quick_start.pth $(@D)/lib/python*/site-packages
	-$(@D)/bin/python -c 'import $(LATE_IMPORTS), procguard.adapters.lightning, procguard.adapters.transformers'
	touch $@

# Uses the packages that PYTHON already has, and downloads nothing. ONLY='graph ddp-*' selects scenarios.
.PHONY: test-gpu
test-gpu: ## Test training and recovery on one real GPU, or more, in eight minutes
	$(PYTHON) -m tests.gpu $(ONLY:%='%')

# The pictures in docs/img, of real processes: two minutes. Needs chromium and pngquant.
screenshots: $(READY) ## Regenerate the pictures in docs/img
	$(BIN)/python -m tests.web.screenshots

.PHONY: docs
docs: $(VENV)/.docs-ready ## Build the manual in build/docs
	$(BIN)/python -m sphinx --quiet --fresh-env --fail-on-warning docs build/docs
	@echo 'Open build/docs/index.html'

$(VENV)/.docs-ready: $(REQUIREMENTS)
	@$(CHECK_PYTHON)
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python $(PIP_INSTALL) $(PINNED) --editable '.[docs]'
	touch $@

lint: $(READY) ## Check formatting, lint rules, imports and types
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-cache
	$(BIN)/mypy

format: $(READY) ## Apply the automatic fixes
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

clean: ## Remove the virtual environments, builds and caches
	rm -rf $(VENV) $(PEERS) $(PY311) $(OLDEST) $(NEWEST) $(CUDA) $(CUDA_LEGACY)
	rm -rf build dist .mypy_cache .pytest_cache .ruff_cache .hypothesis *.egg-info
	find . -name __pycache__ -prune -exec rm -rf {} +

# Stale when the dependencies change. The interpreter is checked first, because pip says it less clearly.
$(READY): $(REQUIREMENTS)
	@$(CHECK_PYTHON)
	@echo 'Setting up $(VENV): about a minute, once.'
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python $(PIP_INSTALL) $(PINNED) --editable '.[dev]'
	cp tests/harness/quick_start.pth $(VENV)/lib/python*/site-packages
	touch $@

# PyTorch is installed first and alone, so that no other package selects a different build. A build that is
# already in the environment is kept. The pinned release does not exist for every Python version and platform.
$(TORCH_READY):
	@$(CHECK_PYTHON)
	@echo 'Installing PyTorch in $(VENV), once. A CUDA build is a download of about 3 GB.'
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -c 'import importlib.util as u, sys; sys.exit(not u.find_spec("torch"))' \
		|| $(BIN)/python $(PIP_INSTALL) $(if $(filter file,$(origin TORCH)),$(PINNED)) $(TORCH) \
		$(if $(filter file,$(origin TORCH)),|| $(BIN)/python $(PIP_INSTALL) 'torch>=2.6')
	touch $@

# Compiles the tests and what they import. Otherwise all test workers would do that at the same time.
# A collection error is left for the test run to report.
$(COMPILED): $(TORCH_READY) $(READY)
	-$(BIN)/python -m pytest --collect-only --tier=core >/dev/null
	-$(BIN)/python -c 'import $(LATE_IMPORTS), sklearn.datasets'
	touch $@

$(ALL_COMPILED): $(INTEGRATIONS_READY)
	-$(BIN)/python -m pytest --collect-only --tier=all >/dev/null
	touch $@

# Some packages have directories of their own, because the frameworks import them wherever they are installed.
# Transformers 4 comes with the packages whose current releases need Transformers 5 or its Hub client.
$(INTEGRATIONS_READY): $(TORCH_READY) $(READY) constraints/trackers.txt
	$(BIN)/python $(PIP_INSTALL) $(PINNED) --requirement constraints/integrations.in \
		--editable '.[bucket,dev,lightning,transformers]'
	DS_BUILD_OPS=0 DS_ACCELERATOR=cpu $(BIN)/python $(PIP_INSTALL) --no-deps --no-build-isolation --upgrade \
		--target $(VENV)/engines deepspeed==0.20.4
	$(BIN)/python $(PIP_INSTALL) --no-deps --upgrade --target $(VENV)/transformers-4/site-packages \
		transformers==4.57.6 tokenizers==0.22.2 huggingface_hub==0.36.2 peft==0.17.1 datasets==4.4.1
	$(BIN)/python $(PIP_INSTALL) --upgrade --target $(VENV)/trackers --requirement constraints/trackers.txt
	$(BIN)/python $(PIP_INSTALL) --no-deps --upgrade --target $(VENV)/quantization bitsandbytes==0.51.0 torchao==0.18.0
	touch $@

# ProcGuard and what it is measured beside. PyTorch comes first: pip then takes it as it is.
# NVRx, DLRover and peft have directories of their own, so that no other job sees their packages. Every Trainer
# would import peft, which would slow down torchrun's restarts.
$(PEERS)/.ready: pyproject.toml benchmarks/peers.txt
	@$(CHECK_PY311)
	@echo 'Setting up $(PEERS): two minutes, once.'
	$(PY311_PYTHON) -m venv $(PEERS)
	$(PEERS)/bin/python $(PIP_INSTALL) $(PY311_TORCH)
	$(PEERS)/bin/python $(PIP_INSTALL) --requirement benchmarks/peers.txt \
		--editable '.[bucket,demo,web]'
	$(PEERS)/bin/python $(PIP_INSTALL) --no-deps --upgrade --target $(PEERS)/nvrx \
		nvidia-resiliency-ext==0.4.1 defusedxml nvidia-ml-py
	$(PEERS)/bin/python $(PIP_INSTALL) --upgrade --target $(PEERS)/dlrover 'dlrover[k8s]==0.6.1'
	$(PEERS)/bin/python $(PIP_INSTALL) --no-deps --upgrade --target $(PEERS)/peft peft==0.22.0
	touch $@
