"""Read a kubeconfig or a network configuration, up to a size limit."""

import errno

MAX_MIB = 4


def read_config_file(path: str) -> bytes:
    with open(path, "rb") as file:
        content = file.read((MAX_MIB << 20) + 1)
    if len(content) > MAX_MIB << 20:
        raise OSError(errno.EFBIG, f"file is too large: the limit is {MAX_MIB} MiB", path)
    return content
