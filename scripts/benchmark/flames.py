"""Where the processor time of a process goes."""

import contextlib
import re
import signal
import subprocess
import time

from .places import run


@contextlib.contextmanager
def flame(options, what, process):
    """Draws it for the time within, if that was asked for. The process is slower for it."""
    if options.flames is None or process is None:
        yield
        return
    name = "-".join(re.findall(r"\w+", what.replace(",", "")))
    data = options.work / "perf.data"
    record = ["perf", "record", "-q", "-F", "499", "--call-graph", "dwarf,16384", "-o", data, "-p", process.pid]
    recorder = subprocess.Popen([str(word) for word in record])
    try:
        time.sleep(0.5)
        yield
    finally:
        recorder.send_signal(signal.SIGINT)
        recorder.wait()
    # Threads of one kind are one column; what is narrower than 0.4 % says nothing.
    samples = re.sub(r"(?m)^([a-z]+)-\d+ ", r"\1 ", run("perf", "script", "--no-inline", "-i", data))
    data.unlink()
    # There are none where the kernel answers by itself.
    if stacks := run("inferno-collapse-perf", "--kernel", input=samples):
        image = run("inferno-flamegraph", "--minwidth", "0.4", "--title", f"{what}: processor time", input=stacks)
        (options.flames / f"{name}.svg").write_text(image)
