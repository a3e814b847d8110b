#!/usr/bin/env bash
# Install the wheel outside the checkout and run the main commands: on the lowest declared versions of its
# dependencies, and on the newest Python of conda-forge. Run as root, after `make setup`.
set -euo pipefail
cd "$(dirname "$0")/.."
checkout=$PWD
work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore

.venv/bin/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir "$work" .
cp docs/examples/minimal.yaml "$work/spec.yaml"
cd "$work"

lowest_versions() {
    "$1" - "$checkout/pyproject.toml" <<'END'
import sys, tomllib
with open(sys.argv[1], "rb") as file:
    project = tomllib.load(file)["project"]
for requirement in project["dependencies"] + project["optional-dependencies"]["probe"]:
    print(requirement.replace(">=", "==", 1))
END
}

exits_with() {
    local code=0
    "${@:2}" 2>stderr || code=$?
    cat stderr
    [ "$code" = "$1" ] && ! grep -q Traceback stderr
}

main_commands() {
    ip link set lo up
    meshnet compile spec.yaml | grep -c MESHNET_
    meshnet apply spec.yaml
    meshnet verify spec.yaml | tail -n 1
    meshnet remove
    exits_with 2 meshnet compile missing.yaml
    exits_with 2 meshnet apply --no-such-option
    ip address add 192.0.2.1/32 dev lo
    python -m http.server --bind 192.0.2.1 8080 &>/dev/null &
    curl --noproxy '*' --silent --output /dev/null --retry 30 --retry-delay 1 --retry-connrefused http://192.0.2.1:8080/
    meshnet run --allow 192.0.2.1 -- curl --noproxy '*' --silent http://192.0.2.1:8080/spec.yaml | cmp - spec.yaml
    meshnet demo
    meshnet-init -p 15001 -z 15006 -u 1337 -m REDIRECT -i '*' -b '*'
    { iptables-nft-save && iptables-legacy-save; } | grep -c 'REDIRECT --to-ports 15006'
}
export -f exits_with main_commands

check() {
    "$1" --version
    "$1" -m venv --clear venv
    lowest_versions "$1" >lowest.txt
    venv/bin/pip install --quiet --requirement lowest.txt ./*.whl
    PATH=$work/venv/bin:$PATH timeout 600 unshare --net --pid --fork --kill-child --mount-proc \
        bash -euo pipefail -c main_commands
}

check "$checkout/.venv/bin/python"
if command -v micromamba >/dev/null; then
    micromamba create --yes --quiet --prefix "$work/conda" --channel conda-forge python
    check "$work/conda/bin/python"
else
    echo "conda-forge's Python was not checked: install micromamba."
fi
