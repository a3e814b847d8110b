import pytest

from meshnet.cni.config_file import read_config_file


def test_endless_file_is_refused():
    with pytest.raises(OSError, match="the limit is 4 MiB"):
        read_config_file("/dev/zero")
