"""The last step before a real server: its files, its identity, its bounds, and that it ends with the lab.

``python -I -S launch.py <folder of the package> '<told as JSON>'`` turns into the server by exec. A program of its
own, since the lab may have threads, and what runs between fork and exec must then be next to nothing.
"""

import json
import os
import resource
import sys

sys.path.insert(0, sys.argv[1])

from meshnet.kernel.mounts import SHARED_MEMORY, mount_private_shared_memory
from meshnet.kernel.netns import missing_capabilities
from meshnet.sidecar.privilege import (
    CAP_DAC_OVERRIDE,
    change_ids,
    die_with_parent,
    drop_privileges,
    set_ambient_capabilities,
)

CANNOT = 3


def main(told: dict) -> None:  # type: ignore[type-arg]
    """Become what is told; comes back only by an exception."""
    mount_private_shared_memory()
    os.umask(0o022)  # the server reads its files as another user
    for name, text in told["files"].items():
        path = os.path.join(SHARED_MEMORY, name)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w", encoding="utf-8") as file:
            file.write(text)
    os.chdir(told["folder"])
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = told["files_open"] if hard == resource.RLIM_INFINITY else min(told["files_open"], hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    for folder in told["folders"]:
        os.makedirs(os.path.join(SHARED_MEMORY, folder), exist_ok=True)
        os.chown(os.path.join(SHARED_MEMORY, folder), -1 if told["uid"] is None else told["uid"], -1)
    if (os.getuid() if told["uid"] is None else told["uid"]) == 0:
        # Root gets all capabilities back at the exec. If it lacked any before, that would undo die_with_parent.
        change_ids(told["uid"], told["gid"])
    else:
        # The program may lie below a folder that only root can enter, such as /root. This one ends with the exec.
        search = () if missing_capabilities(("CAP_DAC_OVERRIDE",)) else (CAP_DAC_OVERRIDE,)
        drop_privileges(told["uid"], told["gid"], (*told["capabilities"], *search))
        set_ambient_capabilities(told["capabilities"], until_exec=search)
    die_with_parent()
    if os.getppid() != told["parent"]:
        sys.exit("the lab is gone")  # it ended before the line above: nobody would end this server
    program = told["argv"][0]
    try:
        os.execv(program, told["argv"])  # noqa: S606
    except OSError as error:
        raise OSError(error.errno, f"cannot run as uid {os.getuid()}: {error.strerror}", program) from None


if __name__ == "__main__":
    try:
        main(json.loads(sys.argv[2]))
    except OSError as error:
        print(f"{error.filename}: {error.strerror}" if error.filename else error, file=sys.stderr)
        sys.exit(CANNOT)
