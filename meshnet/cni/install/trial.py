"""Start a plugin once before the node depends on it. A plugin that can't start keeps every new pod from starting."""

from __future__ import annotations

import json
import os

from meshnet.cni.protocol import LATEST_VERSION
from meshnet.core.kernel import debug
from meshnet.core.kernel.process.run import run
from meshnet.core.model.errors import MissingToolError, ToolError

HINT = "pass --packed a complete build for this node's architecture, or omit --packed on a node with Python"


class BrokenPluginError(ToolError):
    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"cannot install a plugin that doesn't start: {reason}", HINT, detail=detail)


def require_working_plugin(path: str, root: str) -> None:
    """Raise BrokenPluginError unless the plugin at ``path`` answers VERSION. ``path`` starts with ``root``."""
    # The packed plugin needs /proc, but nothing else from the node. A script needs the node's interpreter.
    needs_interpreter = os.path.isdir(f"{root}/usr/bin") and _is_script(path)
    enters_node = root and (os.path.exists(f"{root}/proc/self") or needs_interpreter)
    argv = ["chroot", root, path.removeprefix(root)] if enters_node else [path]
    try:
        result = run(argv, text=json.dumps({"cniVersion": LATEST_VERSION}), env={"CNI_COMMAND": "VERSION"})
    except MissingToolError as error:
        raise BrokenPluginError(f"{argv[0]} is not executable") from error
    except ToolError as error:
        raise BrokenPluginError(str(error)) from error
    if not result.ok:
        raise BrokenPluginError(f"VERSION failed with status {result.code}", detail=result.err or result.out)
    if not _lists_versions(result.out):
        raise BrokenPluginError("its reply to VERSION lists no CNI versions", detail=result.out)


def _lists_versions(reply: str) -> bool:
    with debug.suppress(ValueError):
        match json.loads(reply):
            case {"supportedVersions": [_, *_]}:
                return True
    return False


def _is_script(path: str) -> bool:
    with open(path, "rb") as file:
        return file.read(2) == b"#!"
