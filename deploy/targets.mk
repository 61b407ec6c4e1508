# The targets for the package and the image. The Makefile includes them, so run them from the root of
# the repository. Both contain all four programs, which `all` and `shipped` in etcd/targets.mk build.

.PHONY: deb dist machines

# Builds build/kvstore_VERSION_ARCH.deb. Needs debhelper. See docs/run.md.
deb: shipped ## Builds the Debian package.
	mkdir -p build
	install $(ALL_PROGRAMS:%=$(TARGET)/dist/%) build/
	deploy/debian/build build build

# See "Make a release" in CONTRIBUTING.md.
dist: deb ## Builds the files of a release in build/dist.
	deploy/dist

# Builds the package and the image, boots machines with systemd and kubelets, and runs the guides'
# commands on them. Needs root. `make machines NAME=debian` runs one part, and
# `make machines OPTIONS=--help` lists the others.
machines: $(if $(BINARIES),,all) ## Runs the guides' commands on booted machines.
	deploy/machines/run $(if $(BINARIES),--binaries $(BINARIES)) $(OPTIONS) $(NAME)
