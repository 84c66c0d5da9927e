"""How well tersum-plan predicts: steps of given traces, replayed between emulated hosts.

usage: predictions.py TERSUM_PLAN [--rates 1gbit 10gbit] [--hosts 2] [--compressors "fp16;topk+ef"] [--rounds 3] [--table FILE] TRACE...

Prints what was predicted and measured for each trace, rate and compressor, as medians of the rounds. With --table it goes on
where an interrupted call has stopped. Needs what bench/netlab needs, and as little else on the machine as possible.
"""

import argparse
import itertools
import json
import subprocess
import sys
from pathlib import Path
from statistics import median

HOSTS = Path(__file__).absolute().parent.parent / "bench/netlab"
SCHEDULES = ("tersum", "tersum by layer")


def predict(options, trace, rate):
    """Rows (trace, rate, compressor, schedule, predicted ms, measured ms, bound in ms)."""
    command = [HOSTS, "-H", str(options.hosts), "-r", rate, "--", options.program, trace, "-c", options.compressors, "--replay", "--json"]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    document = json.JSONDecoder().raw_decode(output[output.index("{"):])[0]
    return [(trace.stem, rate, found["compressor"], schedule, found["schedules"][schedule]["step_ms"], found["replayed_ms"][schedule],
             found["bound_ms"])
            for found in document["compressors"] for schedule in SCHEDULES]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", metavar="TERSUM_PLAN")
    parser.add_argument("traces", nargs="+", type=Path, metavar="TRACE")
    parser.add_argument("--rates", nargs="+", default=["1gbit", "3gbit", "10gbit"], help="of each host's link (1gbit 3gbit 10gbit)")
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--compressors", default="fp16;qint:bits=4+ef;topk:ratio=0.01+ef")
    parser.add_argument("--rounds", type=int, default=3, help="how often everything is measured, in turn (3)")
    parser.add_argument("--table", type=Path, help="JSON file that keeps the results")
    options = parser.parse_args()
    known = json.loads(options.table.read_text()) if options.table and options.table.exists() else {}
    steps = {}  # by trace, rate, compressor and schedule: the numbers of each round
    for number, trace, rate in itertools.product(range(options.rounds), options.traces, options.rates):
        key = f"{number} {trace.stem} {rate}"
        if key not in known:
            known[key] = predict(options, trace, rate)
            if options.table:
                options.table.write_text(json.dumps(known))
        for *names, predicted, measured, bound in known[key]:
            steps.setdefault(tuple(names), []).append((predicted, measured, predicted / measured - 1, measured / bound))
    print("| trace | link | compressor | schedule | predicted | measured | difference | measured / bound | worst round |\n" + "|---" * 9 + "|")
    for names, rounds in steps.items():
        predicted, measured, difference, over = map(median, zip(*rounds))
        print(f"| {' | '.join(names)} | {predicted:.0f} ms | {measured:.0f} ms | {difference:+.1%} | {over:.2f} |",
              f"{max(one[3] for one in rounds):.2f} |")
    print("\n| link | steps | median difference | by layer: median of measured / bound | within 1.1 x the bound |\n" + "|---" * 5 + "|")
    for rate in [*options.rates, "all"]:
        chosen = {names: rounds for names, rounds in steps.items() if rate in (names[1], "all")}
        difference = median(abs(one[2]) for rounds in chosen.values() for one in rounds)
        over = [median(one[3] for one in rounds) for names, rounds in chosen.items()
                if names[3] == "tersum by layer"]  # the bound knows no barrier
        print(f"| {rate} | {len(chosen)} | {difference:.1%} | {median(over):.2f} | {sum(ratio <= 1.1 for ratio in over)} of {len(over)} |")


if __name__ == "__main__":
    sys.exit(main())
