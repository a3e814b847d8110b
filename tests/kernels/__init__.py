"""Tests on other kernels and architectures, under QEMU.

`make test-kernels` boots each of the tested systems in turn, with the working tree and its `.venv`. The guests have no
network device, and lose all changes when they end. Emulation is slow, so each runs a selection from
`tests/kernels/selections.py`. Add a new feature's tests there, and give a slow one the mark `on_guests`. A guest uses
one core. Each of the three kernels takes twenty minutes or more, and CI's selection under five.

    make test-kernels KERNELS="5.10 6.1"
    make test-kernels KERNELS=6.1 GUEST='--select all'    # all kernel tests, which takes hours
    make test-kernels KERNELS=6.1 GUEST='--pytest tests/netns/probe/test_trace.py -k outbound'
    make test-kernels KERNELS=arm64 GUEST='--script my-case.sh'

A guest's `/out` is `build/kernels/NAME`, which also gets its kernel log. The images are built once from apt's Debian
mirror, or from `MESHNET_DEBIAN_MIRROR`. They are kept in `/var/cache/meshnet-tests/kernels`, or in `MESHNET_KERNELS`.
Delete that folder to get Debian's latest kernels.
"""
