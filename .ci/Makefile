# The schedule of CI: which steps there are, and which of them run at the same time. `.ci/run` calls
# it, with the names of steps and groups in NAMES.
#
# Compilers and simulations need the cores, while tests with processes mostly wait. So the two kinds
# overlap. The first kind runs at idle priority, because the tests have leases and timeouts.

# Each stage is a list of steps. Where several run at a time, the longest come first.
first := format tidy
linters := scripts dependencies runner
test_builds := quick-tests test-programs clippy
with_binary := week rooms gate-store llm servers keys sessions systemd manual autosharding
other_builds := released wheel
with_test_programs := update history chart clients traces python packages
background := simulator
release_builds := carry install sweeps fuzz rules macos docs benches
release_checks := hosts services session-apps library update-keyed released-manual week-stored week-backhaul store-history auction keys-install plans
release_alone := kubelet gate-store-bench store-scale timings

# The groups. GitHub has one job for each of the first five, whose steps share their builds.
# `integrations` and `shipping` are no part of a plain run, which they would take too close to 90
# minutes with an empty cache on two slow cores.
group.lint := $(first) $(linters) clippy
group.rust := quick-tests tests processes simulator
group.programs := $(with_binary) history
group.integrations := your-proxy week-linked clients python traces
group.shipping := chart update packages
group.default := $(group.lint) $(group.rust) $(group.programs)
group.release := $(group.integrations) $(group.shipping) $(release_builds) $(release_checks) $(release_alone)

all: stage-release-alone

stage-first:
	$(call run,2,$(first))

stage-linters: stage-first
	$(call run,2,$(linters))

# The builds follow one another, because they share Cargo's folder and its lock.
stage-binary: stage-first
	$(call run,1,binary)

stage-test-builds: stage-binary
	$(call run,1,$(test_builds))

# Such a step needs up to one core, and there may be only two.
stage-with-binary: stage-binary stage-linters
	$(call run,2,$(with_binary))

# These two stages run many tests at a time by themselves, so only idle work runs beside them.
stage-tests: stage-test-builds stage-with-binary
	$(call run,1,tests your-proxy)

# The linked week needs a whole core during its deploy, which it does not get beside `update` and
# `history`.
stage-processes: stage-tests
	$(call run,1,processes week-linked)

stage-other-builds: stage-tests
	$(call run,1,$(other_builds))

stage-with-test-programs: stage-processes stage-other-builds
	$(call run,3,$(with_test_programs))

# No test waits for this stage, so it starts only when the tests are built.
stage-background: stage-test-builds
	$(call run,1,$(background))

# The steps of the first list mostly compile or simulate, and those of the second mostly wait. Only
# steps of the first list replace the optimised binary.
stage-release-builds: stage-with-test-programs stage-background
	$(call run,1,$(release_builds))

stage-release-checks: stage-with-test-programs stage-background
	$(call run,1,$(release_checks))

# An emulated machine needs all cores, and a bench needs them for its figures.
stage-release-alone: stage-release-builds stage-release-checks
	$(call run,1,$(release_alone))

# $(call run,COUNT,STEPS) runs the chosen ones of these steps, COUNT at a time.
run = @$(if $(filter $(chosen),$2),$(MAKE) -f .ci/Makefile -j$1 $(filter $(chosen),$2),:)

steps := $(sort $(notdir $(wildcard .ci/steps/*)))
builds := binary test-programs $(other_builds)
named := $(foreach name,$(or $(NAMES),default),$(or $(group.$(name)),$(name)))

ifneq ($(filter-out $(steps),$(named)),)
$(error there is no step '$(filter-out $(steps),$(named))'; choose from the groups \
  $(sort $(patsubst group.%,%,$(filter group.%,$(.VARIABLES)))), or from the steps $(steps))
endif

# A step that is missing from the lists above would never run, and CI would be green without it.
staged := $(first) $(linters) $(test_builds) $(with_binary) tests your-proxy processes week-linked $(with_test_programs) $(background)
forgotten := $(filter-out $(filter $(staged),$(group.default)) $(builds) $(group.release),$(steps))
ifneq ($(forgotten),)
$(error add the step '$(forgotten)' to a stage and to a group)
endif

# A step names the builds that it needs in a line such as `need_build binary wheel`.
chosen := $(named) $(shell sed -n 's/^need_build //p' $(addprefix .ci/steps/,$(named)))

.PHONY: $(steps)
$(steps):
	@.ci/step $@
