"""The Python client in the scenarios: `driver.py follow`, or `driver.py lead ELECTION NAME TTL`."""

import os
import signal
import sys
import time
from pathlib import Path

import metcd  # type: ignore[import-not-found]

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
db = metcd.Client(token=Path(os.environ["METCD_TOKEN_FILE"]).read_text)
if sys.argv[1] == "lead":
    with db.elect(sys.argv[2], sys.argv[3], ttl=int(sys.argv[4])) as leadership:
        print("leading with token", leadership.token)
        leadership.wait_lost()
else:
    config = db.mirror("config/")
    last = ""
    while True:
        line = f"loaded {config['config/web'].text}" if config.connected else "interrupted"
        if line != last:
            print(line)
            last = line
        time.sleep(0.1)
