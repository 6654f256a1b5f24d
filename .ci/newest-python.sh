# A part of the search. The newest Python that conda-forge has runs the README's commands, and the other tests that
# depend most on asyncio and TLS.
set -euo pipefail
source .ci/install.sh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
newest=$CACHE/newest-python  # a constant path, because it is part of the compiler's cache key

rm -rf "$newest"
micromamba create -y -q -p "$newest" -c conda-forge python
version=$("$newest/bin/python" -c 'import sysconfig; print(sysconfig.get_python_version())')
grep -qF "Python :: $version\"" pyproject.toml ||
    fail "The classifiers in pyproject.toml omit Python $version: add it, and run packaging/lock"

git clone -q --no-checkout . "$work"  # the tests run earlier releases from the history
copy_sources "$work"
cd "$work"
git add -A
export LICTOR_COMPILED=$CACHE/compiled-newest
run_readme_command 1 "$newest/bin"
run_readme_command 2 "$newest/bin"
.venv/bin/pytest -q -n "$(nproc)" --dist=loadfile \
    tests/unit/node/agent tests/unit/node/api/http/server/front tests/unit/node/backend/rpc tests/unit/node/security/tls \
    tests/unit/node/config/input/test_json_text.py \
    tests/unit/proxy/{admission,identity,net,router,http/h1,{clusters,http}/test_*.py} \
    tests/integration/node/agent tests/integration/proxy/net
