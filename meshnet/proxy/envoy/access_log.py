"""Choose Envoy's access logger for a path."""

from typing import Any

LOGGER_TYPES = "type.googleapis.com/envoy.extensions.access_loggers"
STREAMS = {
    "/dev/stdout": "stdout",
    "/dev/fd/1": "stdout",
    "/proc/self/fd/1": "stdout",
    "/dev/stderr": "stderr",
    "/dev/fd/2": "stderr",
    "/proc/self/fd/2": "stderr",
}
LINE_FORMAT = (
    '[%START_TIME%] "%REQ(:METHOD)% %REQ(:PATH)% %PROTOCOL%" %RESPONSE_CODE% %RESPONSE_FLAGS% %BYTES_RECEIVED% '
    '%BYTES_SENT% %DURATION% %RESPONSE_DURATION% "%REQ(X-FORWARDED-FOR)%" "%REQ(USER-AGENT)%" "%REQ(X-REQUEST-ID)%" '
    '"%REQ(:AUTHORITY)%" "%UPSTREAM_HOST%"\n'
)
"""Envoy's default, except that it reads the application's response time from a header that we suppress."""


def access_logger(path: str) -> dict[str, Any]:
    # The sidecar's user can write to a terminal, pipe or file that it inherited from root, but cannot open it again.
    if stream := STREAMS.get(path):
        config = {"@type": f"{LOGGER_TYPES}.stream.v3.{stream.title()}AccessLog"}
    else:
        config = {"@type": f"{LOGGER_TYPES}.file.v3.FileAccessLog", "path": path}
    log_format = {"text_format_source": {"inline_string": LINE_FORMAT}}
    return {"name": f"envoy.access_loggers.{stream or 'file'}", "typed_config": {**config, "log_format": log_format}}
