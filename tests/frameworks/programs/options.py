"""The command line of the programs here. Only with --adapter do they know of Tersum."""

import argparse
import json


def parse(*switches):
    parser = argparse.ArgumentParser()
    parser.add_argument("folder")
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--save", action="store_true", help="after 4 steps")
    parser.add_argument("--resume", action="store_true", help="from there")
    parser.add_argument("--adapter", type=json.loads, help="the keywords of Tersum's adapter")
    for switch in switches:
        parser.add_argument(f"--{switch}", action="store_true")
    return parser.parse_args()
