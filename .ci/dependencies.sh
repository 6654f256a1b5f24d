# A part of the search. It runs the demo, and the tests closest to the libraries, with the oldest or the newest versions
# that pyproject.toml allows. Usage: dependencies.sh oldest|newest
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

python - "$1" >"$work/bounds.txt" <<'END'
import sys
import tomllib

with open("pyproject.toml", "rb") as file:
    project = tomllib.load(file)["project"]
for requirement in project["dependencies"] + project["optional-dependencies"]["envoy"]:
    print(requirement.replace(">=", "==") if sys.argv[1] == "oldest" else requirement)
END
python -m venv "$work"
"$work/bin/python" packaging/install_locked.py hypothesis pytest pytest-{asyncio,timeout,xdist}
"$work/bin/pip" install -q --upgrade -r "$work/bounds.txt"

"$work/bin/pytest" -q -o cache_dir="$work/cache" -m 'not slow and not external' \
    tests/unit/node/{api/{dns,envoy,http/server/front},security} tests/unit/proxy/{authz,identity,router}
PYTHONPATH=$PWD "$work/bin/python" -m cli demo
