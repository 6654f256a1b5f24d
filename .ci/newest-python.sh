# A part of .ci/full. All other tests run on Debian's Python, the oldest that is supported. The newest runs the demo and
# the tests that depend most on asyncio, TLS and JSON, uncompiled.
set -euo pipefail
source .ci/install.sh
environment=$(mktemp -d)
trap 'rm -rf "$environment"' EXIT

/opt/newest/bin/python -m venv "$environment"
minimal_requirements >"$environment/requirements.txt"
"$environment/bin/pip" install -q -c requirements.lock -r "$environment/requirements.txt" grpcio

"$environment/bin/pytest" -q -o cache_dir="$environment/cache" -n "$(nproc)" --dist=loadfile \
    tests/unit/node/agent tests/unit/node/api/http/server/front tests/unit/node/backend/rpc tests/unit/node/security/tls \
    tests/unit/node/config/input/test_json_text.py \
    tests/unit/proxy/{admission,identity,net,router,http/h1,{clusters,http}/test_*.py} \
    tests/integration/node/agent tests/integration/proxy/net
PYTHONPATH=$PWD "$environment/bin/python" -m cli demo
