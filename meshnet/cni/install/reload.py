"""Makes the runtime read its networks again after a change in a network's folder.

containerd and CRI-O cache their networks, and watch only the directory itself. So a file there is written in place
after each change. That file is the agent's lock, which is no network, and which every release's uninstaller removes.

While a folder has the entry, the file looks like a list with the plugin. The uninstallers of 0.6.0 to 0.9.0 then edit
it too, and so make the runtime forget the entry before they delete the binary.
"""

from __future__ import annotations

import json
import os

from meshnet.cni.install.agents import LEADER_FILE
from meshnet.cni.install.conflist import PLUGIN_TYPE
from meshnet.cni.install.network_files import folder_entries

WITH_ENTRY = json.dumps({"plugins": [{"type": "none"}, {"type": PLUGIN_TYPE}]}).encode() + b"\n"
WITHOUT_ENTRY = b"\n"


def may_have_cached_entry(directory: str) -> bool:
    """Return whether the runtime has been told of an entry in a folder, and not of its removal."""
    try:
        return os.path.getsize(f"{directory}/{LEADER_FILE}") == len(WITH_ENTRY)
    except FileNotFoundError:
        return False


def reload_folders(directory: str) -> None:
    """Make the runtime reload, if a folder has the entry or had it. Raises OSError on failure."""
    has_entry = bool(folder_entries(directory))
    if not (has_entry or may_have_cached_entry(directory)):
        return
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    with open(os.open(f"{directory}/{LEADER_FILE}", flags, 0o600), "wb") as file:
        file.write(WITH_ENTRY if has_entry else WITHOUT_ENTRY)
