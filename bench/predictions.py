"""How well tersum-plan predicts: steps of given traces, replayed between emulated hosts.

usage: predictions.py TERSUM_PLAN [--rates 1gbit 10gbit] [--hosts 2] [--compressors "fp16;topk+ef"] [--table FILE] TRACE...

Prints what was predicted and measured for each trace, rate and compressor, and the median difference. With --table it goes on
where an interrupted call has stopped. Needs what bench/netlab needs, and as little else on the machine as possible.
"""

import argparse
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
    parser.add_argument("--table", type=Path, help="JSON file that keeps the results")
    options = parser.parse_args()
    rows = json.loads(options.table.read_text()) if options.table and options.table.exists() else []
    for trace in options.traces:
        for rate in options.rates:
            if not any(row[:2] == [trace.stem, rate] for row in rows):
                rows += map(list, predict(options, trace, rate))
                if options.table:
                    options.table.write_text(json.dumps(rows))
    print("| trace | link | compressor | schedule | predicted | measured | difference | measured / bound |\n" + "|---" * 8 + "|")
    for *names, predicted, measured, bound in rows:
        print(f"| {' | '.join(names)} | {predicted:.0f} ms | {measured:.0f} ms | {predicted / measured - 1:+.1%} | {measured / bound:.2f} |")
    print("\n| link | steps | median difference | by layer: median of measured / bound | within 1.1 x the bound |\n" + "|---" * 5 + "|")
    for rate in [*options.rates, "all"]:
        chosen = [row for row in rows if rate in (row[1], "all")]
        over = [row[5] / row[6] for row in chosen if row[3] == "tersum by layer"]  # the bound knows no barrier
        print(f"| {rate} | {len(chosen)} | {median(abs(row[4] / row[5] - 1) for row in chosen):.1%} | {median(over):.2f} |",
              f"{sum(ratio <= 1.1 for ratio in over)} of {len(over)} |")


if __name__ == "__main__":
    sys.exit(main())
