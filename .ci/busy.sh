# A part of the search. Runs the quick tier while other processes keep every core busy, as on a developer's machine.
set -euo pipefail
trap 'kill $(jobs -p)' EXIT
for _ in $(seq "$(nproc)"); do
    timeout 3600 sh -c 'while :; do :; done' &
done
pytest
