"""What comes before a comparison: its programs, its directory and the beginning of its manifest."""

import argparse
import os
import subprocess
import sys
from typing import Any

from . import manifest, options
from .processes import Unable, cpu_list, say


def build(args: argparse.Namespace) -> set[str]:
    """Programs to run: those named, or built now. Answers which were built."""
    wanted = {name: crate for name, crate, path in (("vela", "vela-broker", args.vela), ("vela-bench", "vela-bench", args.vela_bench))
              if path is None}
    if wanted:
        say("building " + " and ".join(wanted.values()))
        command = ["cargo", "build", "--release", "--locked", *(part for crate in wanted.values() for part in ("-p", crate))]
        try:
            done = subprocess.run(command, cwd=options.ROOT, stdout=sys.stderr)
        except OSError:
            raise Unable("there is no cargo to build with; install Rust, or name programs with --vela and --vela-bench") from None
        if done.returncode:
            raise Unable(f"building failed (exit code {done.returncode})")
    args.vela = (args.vela or options.RELEASE / "vela").resolve()
    args.vela_bench = (args.vela_bench or options.RELEASE / "vela-bench").resolve()
    for path in (args.vela, args.vela_bench):
        if not os.access(path, os.X_OK):
            raise Unable(f"{path} is not a program that can be run")
    return set(wanted)


def fetch_pulsar() -> None:
    fetch = [str(options.ROOT / "bench" / "peers" / options.PULSAR / "start"), "--fetch"]
    if subprocess.run(fetch, stdout=sys.stderr).returncode:
        raise Unable(f"the programs of {options.PULSAR} could not be had; the words above say why")


def prepare(args: argparse.Namespace, pulsar: bool = False) -> dict[str, Any]:
    """Answers the manifest."""
    if args.output.exists() and any(args.output.iterdir()):
        raise Unable(f"{args.output} is not empty; results go to a new directory (-o)")
    allowed = os.sched_getaffinity(0)
    wanted = cpu_list(args.broker_cpu) | cpu_list(args.load_cpu)
    if not wanted <= allowed:
        raise Unable(f"processors {sorted(wanted - allowed)} may not be used here, only {sorted(allowed)}; see --broker-cpu and --load-cpu")
    fresh = build(args)
    if pulsar:
        fetch_pulsar()
    args.output.mkdir(parents=True, exist_ok=True)
    args.output = args.output.resolve()
    facts = manifest.begin(options.ROOT, args.output)
    facts["binaries"] = {path.name: manifest.binary(path, path.name in fresh) for path in (args.vela, args.vela_bench)}
    facts["options"] = {name: value if isinstance(value, int | float | list | None) else str(value) for name, value in vars(args).items()}
    facts["brokers"], facts["warm_ups"] = {}, []
    return facts
