# A part of the search. It lists the mutants of a new sample that no test notices: see tests/mutation/README.md.
# Mutants need uncompiled modules, so it works on a copy of the sources.
set -euo pipefail
source .ci/install.sh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

git clone -q --no-checkout . "$work"
copy_sources "$work"
cd "$work"
LICTOR_PURE=1 packaging/install --all-tests
LICTOR_PURE=1 .venv/bin/pip install -q -c requirements.lock -e '.[mutation]'
unshare --pid --fork --mount-proc .venv/bin/python -m tests.mutation safety --sample 200 --seed "$(date +%s)"
