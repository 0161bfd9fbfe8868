#!/bin/sh
# Installs conda-forge packages and their dependencies into a new directory:
# `conda.sh PREFIX PACKAGE=VERSION...`.
#
# Debian has no conda client. Without micromamba, this uses rattler, the conda project's library on PyPI.
set -eu
prefix=$1
shift
if command -v micromamba >/dev/null; then
	exec micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$@"
fi

rattler=${XDG_CACHE_HOME:-$HOME/.cache}/kontiki/py-rattler-0.30.0
if [ ! -d "$rattler" ]; then
	rm -rf "$rattler.part"
	python3 -m pip install --quiet --only-binary :all: --target "$rattler.part" "py-rattler==${rattler##*-}"
	mv "$rattler.part" "$rattler"
fi
PYTHONPATH=$rattler python3 - "$prefix" "$@" <<'PYTHON'
import asyncio, sys, rattler

async def main(prefix, *specs):
    records = await rattler.solve(["conda-forge"], specs, virtual_packages=rattler.VirtualPackage.detect())
    await rattler.install(records, prefix, show_progress=False)

asyncio.run(main(*sys.argv[1:]))
PYTHON
