#!/usr/bin/env bash
# Run a command in a new copy of this checkout, below a folder with mode 0700. Start this script as root.
#   as_user.sh root COMMAND...        with all privileges
#   as_user.sh ordinary COMMAND...    as a user without any
#   as_user.sh container COMMAND...   as root with the capabilities of a default container
set -euo pipefail
cd "$(dirname "$0")/.."

home=$(mktemp --directory)
trap 'rm -rf "$home"' EXIT
mkdir "$home/meshnet"
tar --create --exclude-vcs --exclude-from <(tr -d / <.gitignore) . | tar --extract --no-same-owner --directory "$home/meshnet"

plain=(env -u MESHNET_TEST_STRICT -u MESHNET_CONFORMANCE)
case ${1:-} in
root) prefix=() ;;
ordinary)
    chown -R nobody: "$home"
    prefix=(setpriv --reuid nobody --regid nogroup --clear-groups
        "${plain[@]}" "HOME=$home" USER=nobody LOGNAME=nobody PATH=/usr/local/bin:/usr/bin:/bin)
    ;;
container)
    capabilities=-all$(printf ',+%s' chown dac_override fowner fsetid kill setgid setuid setpcap net_bind_service \
        net_raw sys_chroot mknod audit_write setfcap)
    prefix=(setpriv --bounding-set "$capabilities" --inh-caps -all "${plain[@]}")
    ;;
*)
    echo "usage: as_user.sh root|ordinary|container COMMAND..." >&2
    exit 2
    ;;
esac
cd "$home/meshnet"
"${prefix[@]}" "${@:2}"
