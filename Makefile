# Start with `make run` and `make test`. `make help` lists the other targets.
#
#   PYTHON=/path/to/python3   interpreter; default: python3.14, or else python3
#   TORCH_INDEX=URL           package index for torch; https://download.pytorch.org/whl/cpu is the small CPU-only build
#   WORKER_GPUS=N             GPUs for each of the eight workers of `make run`: 0.125 on one GPU, 1 on eight
#   OPTIONS='--part checks'   options of `python -m benchmarks gpu`, for `make gpu`
SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
# Containers often set this, which makes each of the tests' hundreds of processes recompile every module.
unexport PYTHONDONTWRITEBYTECODE

# Ray has no build for a later Python than that in .python-version.
VERSION := $(shell cat .python-version)
USABLE := import ensurepip, sys, venv; sys.exit(not sys.version.startswith("$(VERSION)."))
PYTHON ?= $(shell for python in python$(VERSION) python3; do \
	$$python -c '$(USABLE)' 2>/dev/null && echo $$python && break; done)
BIN := .venv/bin
EDITABLE := .editable/site-packages
RUNS := .venv/.runs
STAMP := .venv/.installed
PIP := $(BIN)/python -m pip install --disable-pip-version-check --no-compile --constraint constraints.txt
# uv takes seconds where pip takes minutes, but ignores pip's settings such as a mirror, so pip is the fallback.
UV := $(BIN)/uv pip install --python $(BIN)/python --constraint constraints.txt
# Reduce pip's output to a few progress lines.
BRIEFLY := awk '/^Collecting / && ++found % 40 == 0 { print "  " found " packages found"; fflush() } \
	/Downloading .* \([0-9][0-9]+(\.[0-9]+)? [MG]B\)/ { print "  " $$2, $$(NF-1), $$NF; fflush() } \
	/^Installing collected packages/ { print "  unpacking " NF - 3 " packages"; fflush() }'
install = $(PIP) --quiet uv && $(UV) --editable '$(1)' 2>&1 | { grep -v '^ ' || true; } \
	|| { echo "uv failed; falling back to pip"; $(PIP) --editable '$(1)' | $(BRIEFLY); }

.PHONY: help run train gpu test test-all test-change soak check docs format protos install clean
help:            ## list these targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*##/\t/' | expand -t 15

$(RUNS): pyproject.toml constraints.txt
	@test -n "$(PYTHON)" || { echo "No Python $(VERSION) with venv support was found. Install one, for example with" \
	  "\`uv python install $(VERSION)\`; or: make PYTHON=/path/to/python$(VERSION)"; exit 2; }
	@echo "1/3  .venv, with $$($(PYTHON) --version)"
	@$(PYTHON) -m venv .venv
	@echo "2/3  torch"
	@$(PIP) $(if $(TORCH_INDEX),--index-url $(TORCH_INDEX)) torch | $(BRIEFLY)
	@echo "3/3  other dependencies: about 130 packages"
	@mkdir -p $(EDITABLE) && ln -sfn ../../ripieno $(EDITABLE)/ripieno # for a copy that dropped its links
	@$(call install,.)
	@touch $@

$(STAMP): $(RUNS)
	@echo "Dependencies of the tests and the manual: about 60 packages"
	@$(call install,.[dev])
	@touch $@

install: $(STAMP)  ## create .venv with all dependencies, as pinned in constraints.txt

run: $(RUNS)     ## train, federate and search at once under a controller, then register an ensemble
	@$(BIN)/ripieno submit --local examples/parallel_runs/{train,federate,search,ensemble}.yaml \
	  $(if $(WORKER_GPUS),--set resources.per_worker.gpu=$(WORKER_GPUS))

train: $(RUNS)   ## train on Fashion-MNIST (or MNIST-1D) with 4 Ray workers, one of them slow
	@$(BIN)/ripieno run examples/fashion_mnist/train.yaml

# One process more than there are cores, because tests spend a third of their time waiting for other processes.
PYTEST := $(BIN)/python -m pytest -n $$(($$(getconf _NPROCESSORS_ONLN) + 1)) --maxprocesses 4 --dist loadfile --no-loadscope-reorder
gpu: $(STAMP)    ## check Ripieno on this machine's GPU, and time it beside plain PyTorch; at most 20 minutes
	@$(BIN)/python -m benchmarks gpu $(OPTIONS)

test: $(STAMP)   ## the quick tests, including every verb, the controller on Ray and two balanced ranks
	$(PYTEST) -m "not slow and not soak"

test-all: test   ## then the slow tests: contracts, integration, end-to-end, faults and the model zoo
	$(PYTEST) -m "slow and not soak"

test-change: test ## then the main paths, and all tests of the packages that differ from BASE (default: origin/HEAD)
	@folder=$$(mktemp -d) && trap 'rm -rf "$$folder"' EXIT && $(BIN)/python -m tests.ci.selection "$$folder" && \
	  $(PYTEST) -m '' --selection="$$folder/selected"

soak: $(STAMP)   ## long tests, then randomized tests with new seeds, for FOR seconds (default 600)
	@seed=$$(date +%s); half=$$(($(or $(FOR),600) / 2)); end=$$((SECONDS + 2 * half)); \
	  timeout --signal=INT $$((2 * half)) $(BIN)/python -m pytest -q -x -m soak || (($$? == 124)) || exit 1; \
	  while ((SECONDS < end)); do for what in "-m simulation" tests/chaos "-m hypothesis"; do echo "seed $$seed: $$what"; \
	  left=$$((end - SECONDS)); ((left > 0)) || break; SOAK=$$seed timeout $$((left < half ? left : half)) \
	  $(BIN)/python -m pytest -q -n logical --maxprocesses 4 $$what || (($$? == 124)) || exit 1; done; \
	  seed=$$((seed + 1)); done

check: $(STAMP)  ## check formatting, lint, types, import rules, generated files and the manual
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	@$(BIN)/python -m ripieno.protos.generate --check
	@$(BIN)/python docs/spec_reference.py --check
	@$(BIN)/python docs/cli_reference.py --check
	@$(BIN)/python -m docs.benchmark_tables --check
	@site=$$(mktemp -d) && trap 'rm -rf "$$site"' EXIT && NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict -f docs/mkdocs.yml -d "$$site"

docs: $(STAMP)   ## build the manual into site/
	@$(BIN)/python docs/spec_reference.py
	@$(BIN)/python docs/cli_reference.py
	@$(BIN)/python -m docs.benchmark_tables
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict -f docs/mkdocs.yml -d "$(CURDIR)/site"
	@echo "site/index.html"

format: $(STAMP) ## format the code and apply lint fixes
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

protos: $(STAMP) ## generate protos/*_pb2*.py from protos/*.proto
	$(BIN)/python -m ripieno.protos.generate

clean:           ## remove .venv and caches, keep runs
	rm -rf .venv .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache site *.egg-info
