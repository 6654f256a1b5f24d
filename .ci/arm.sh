# A part of the search, for an x86-64 host. It cross-compiles the proxy for 64-bit Arm, and runs the journal's tests and
# the demo under qemu-user.
set -euo pipefail
source .ci/install.sh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
version=$(python -c 'import sysconfig; print(sysconfig.get_python_version())')
arm=$CACHE/arm-python  # a constant path, because the compiler's flags are part of its cache key

main() {
    install_arm_python
    install_arm_wheels
    mkdir "$work/source"
    copy_sources "$work/source"
    cd "$work/source"
    cross_compile
    python -m compileall -q cli node proxy raftstate  # far quicker than under emulation
    export PYTHONPATH=$PWD
    arm_python -c 'import proxy.mux.frames as m; assert "aarch64" in m.__file__, m.__file__'
    # qemu-user lacks Linux's asynchronous I/O, so the journal is synced by a thread.
    arm_python -m pytest -q -n 0 --basetemp="$work/tests" tests/unit/raftstate/storage/test_journal{,_damage,_restarts}.py
    arm_python -m cli demo
}

install_arm_python() {
    apt_install gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user-static
    CONDA_OVERRIDE_GLIBC=2.28 micromamba create -y -q --no-pyc -p "$arm" -c conda-forge --platform linux-aarch64 \
        "python=$version" libstdcxx
}

# Runs that Python. The emulator is registered only in a new user namespace, which needs Linux 6.7.
arm_python() {
    QEMU_LD_PREFIX=/usr/aarch64-linux-gnu QEMU_CPU=cortex-a72 unshare --map-root-user --mount sh -ec '
        mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
        grep ^: /usr/lib/binfmt.d/qemu-aarch64.conf >/proc/sys/fs/binfmt_misc/register
        exec "$@"' sh "$arm/bin/python" "$@"
}

install_arm_wheels() {
    minimal_requirements >"$work/requirements.txt"
    pip wheel -q -c requirements.lock -w "$work/wheels" pysyncobj  # it has no wheel
    pip install -q -c requirements.lock -r "$work/requirements.txt" -f "$work/wheels" --only-binary=:all: \
        --platform=manylinux{2014,_2_{17..28}}_aarch64 --upgrade --target "$arm/lib/python$version/site-packages"
}

cross_compile() {
    CC=aarch64-linux-gnu-gcc LDSHARED="aarch64-linux-gnu-gcc -shared" CPPFLAGS="-I$arm/include/python$version" \
        LICTOR_COMPILED=$CACHE/compiled-arm python setup.py -q build_ext --inplace
    find proxy -name '*-x86_64-*.so' | while read -r library; do
        mv "$library" "${library/x86_64/aarch64}"
    done
}

main
