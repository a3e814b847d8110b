from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from meshnet.sandbox.late_refusal import LateRefusalConnector
from meshnet.sidecar.connector import NotAllowed


class RefusingConnector:
    async def connect(self, connection: Any) -> NoReturn:
        raise NotAllowed("--deny shop.test")


@pytest.mark.parametrize("ending", ["bytes", "end"])
def test_refusal_waits_for_data_or_eof(ending: str) -> None:
    async def refuse() -> None:
        client, accepted = socket.socketpair()
        accepted.setblocking(False)
        with client, accepted:
            connecting = asyncio.create_task(
                LateRefusalConnector(RefusingConnector()).connect(SimpleNamespace(client_socket=accepted))
            )
            for _ in range(100):
                await asyncio.sleep(0)
            assert not connecting.done()
            client.sendall(b"hello") if ending == "bytes" else client.close()
            with pytest.raises(NotAllowed, match="shop"):
                await connecting

    asyncio.run(refuse())
