"""Runs the harness's PostgreSQL for a Rust test:   servers.py FOLDER STANDBYS [CERTIFICATE KEY]

Each line of input is an expression about `db`, and is answered by a line with its value.
"""

import sys
from pathlib import Path

from harness.postgres import Postgres

folder, standbys, *tls = sys.argv[1:]
settings = {"autovacuum": "off", "unix_socket_directories": folder}
with Postgres(Path(folder), int(standbys), tls=(tls[0], tls[1]) if tls else None, settings=settings) as db:
    for line in sys.stdin:
        print(*str(eval(line, {"db": db})).splitlines(), flush=True)
