"""What a process loads if it only declares jobs, as each command of a web framework does."""

import subprocess
import sys

DECLARATIONS = """
import sys

from tidelog import App, Debounce, GiveUp, JobContext, JobTransition, Retry, Snooze, StrictContext, daily
from tidelog.encryption import Encryption, Keys

app = App(name="shop", encryption=Encryption(Keys({"one": bytes(32)}, current="one")))
app.queue("mail", rate="100/min")

@app.job("mail", queue="mail", concurrency_key="{to}", retry=Retry(max_attempts=3))
async def mail(ctx: JobContext, to: str) -> None: ...

@app.observer("sent")
async def sent(transition: JobTransition) -> None: ...

app.schedule("mail/digest", daily("08:00"), mail.job("ann"))
print(sorted({"aiokafka", "asyncpg", "pydantic_settings", "tidelog.client.client"} & sys.modules.keys()))
"""


def test_declarations_load_neither_the_client_nor_the_settings():
    done = subprocess.run([sys.executable, "-c", DECLARATIONS], capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("[]\n", "")
