"""nginx as a reverse proxy with its default settings, from Debian's package."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.cli.running import Process
from tests.providers.ports import free_ports

_SETTINGS = """\
daemon off;
master_process off;
pid pid;
error_log stderr notice;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    fastcgi_temp_path fastcgi;
    proxy_temp_path proxy;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    server {{
        listen 127.0.0.1:{port};
        location / {{ proxy_pass http://127.0.0.1:{upstream}; }}
        {more_settings}
    }}
}}
"""


@contextmanager
def running_nginx(program: str, upstream: int, more_settings: str = "") -> Iterator[str]:
    """The URL of a proxy for the web server on the port `upstream`."""
    with TemporaryDirectory(prefix="tidelog-nginx-") as folder:
        (port,) = free_ports(1)
        settings = _SETTINGS.format(port=port, upstream=upstream, more_settings=more_settings)
        Path(folder, "nginx.conf").write_text(settings, encoding="utf-8")
        with Process(args=[program, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as process:
            process.expect("nginx/")  # It logs its version when it has opened the port.
            yield f"http://127.0.0.1:{port}"
