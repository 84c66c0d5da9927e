"""Makes plots and one table of what bench/compare.py, scripts/bench.sh or scripts/gpu.sh has measured.

usage: plot_results.py DIRECTORY

Reads DIRECTORY/*.json (of compare, tersum-bench, compressors_cuda and tersum-perf) and machine.txt,
and writes DIRECTORY/summary.md and, with matplotlib, SVG files. Files of other programs are
left alone. Exit status 1 if a file cannot be read or something in it is marked as wrong.
"""

import json
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).absolute().parents[1] / "integrations/tersum/compare"))  # works without a build
from _charts import Mark, Series, bar_chart, can_draw, line_chart, number_name, size_name  # noqa: E402


def table(titles, rows):
    """Lines of a Markdown table."""
    lines = ["| " + " | ".join(titles) + " |", "|" + "---|" * len(titles)]
    return lines + ["| " + " | ".join(row) + " |" for row in rows]


def by_size(rows, name_of, cell_of, first_title):
    """A table with a column for each size, a line for each name, in the order in which they come."""
    sizes = sorted({row["bytes"] for row in rows})
    names = list(dict.fromkeys(name_of(row) for row in rows))
    cells = {(name_of(row), row["bytes"]): cell_of(row) for row in rows}
    return table([first_title] + [size_name(size) for size in sizes],
                 [[name] + [cells.get((name, size), "") for size in sizes] for name in names])


def lines_of(rows, name_of, value_of):
    """A Series for each name."""
    points = {}
    for row in rows:
        points.setdefault(name_of(row), []).append((row["bytes"], value_of(row)))
    return [Series(name, values) for name, values in points.items()]


def short_name(spec):
    """Without what is the default anyway."""
    return spec.replace(",block=512", "").replace(":block=512", "").replace(",rounding=nearest", "")


class Report:
    """What has been read so far."""

    def __init__(self, folder):
        self.folder = folder
        machine = folder / "machine.txt"
        lines = machine.read_text(encoding="utf-8").splitlines() if machine.exists() else []
        self.machine = ", ".join(dict.fromkeys(lines))  # cards of one kind once
        self.lines = ["# Benchmarks", ""] + ([self.machine, ""] if self.machine else [])
        self.wrong = []

    def section(self, title, plots, lines):
        """Writes the plots: {suffix of the file name: SVG}."""
        self.lines += [f"## {title}", ""]
        for name, svg in plots.items() if can_draw() else ():
            (self.folder / "plots").mkdir(exist_ok=True)
            (self.folder / f"plots/{name}.svg").write_text(svg, encoding="utf-8")
            self.lines += [f"![{name}](plots/{name}.svg)", ""]
        self.lines += lines + [""]

    def subtitle(self, what):
        """With what machine.txt adds to it."""
        return "; ".join([what, *(part for part in self.machine.split(", ") if part not in what)])

    def compressors(self, name, document):
        largest = max(row["count"] for row in document["rows"])
        rows = [row for row in document["rows"] if row["count"] == largest]
        kinds = ("encode", "decode", "decode_add")
        over = [[row[f"{kind}_us"] / row[f"{kind}_floor_us"] for row in rows] for kind in kinds]
        titles = ["compressor"] + [f"{kind.replace('_', '-')} µs (/floor)" for kind in kinds]
        cells = [[f"`{row['spec']}`"] + [f"{row[f'{kind}_us']:.0f} ({row[f'{kind}_us'] / row[f'{kind}_floor_us']:.2f})"
                                         for kind in kinds] for row in rows]
        shift = document.get("shift", False)
        if shift:
            titles += ["slowest encode µs (/floor)", "missed guesses"]
            for row, line in zip(rows, cells):
                line += [f"{row['encode_slowest_us']:.0f} ({row['encode_slowest_us'] / row['encode_floor_us']:.2f})",
                         f"{row['missed']} of {row['steps']}"]
        what = ", gradients that change their distribution" if shift else ""
        plots = {name: bar_chart(f"Compressors, {largest} fp32 elements{what}", self.subtitle(document["device"]),
                                 "time / floor", [short_name(row["spec"]) for row in rows],
                                 [Series(kind.replace("_", "-"), values) for kind, values in zip(kinds, over)],
                                 mark=Mark(1, "floor"))}
        self.section(f"Compressors ({name})", plots, table(titles, cells))

    def components(self, _, document):
        parts = {}
        for row in document["rows"]:
            part, operation, subject = row["name"].split("/")
            parts.setdefault(part, {})[subject, operation] = row
        copy = parts.pop("memory")["fp32", "copy"]["us"]
        self.lines += [f"{document['machine']}, with a load of {document['load'][0]:.1f} before the run. Medians of "
                       f"{document['rounds']} rounds. Gradients have {document['gradient_bytes'] >> 20} MiB; a copy of one "
                       f"takes {copy:.0f} µs.", ""]
        for part, rows in parts.items():
            subjects, operations = (list(dict.fromkeys(key[i] for key in rows)) for i in (0, 1))
            with_copies = all("copies" in row for row in rows.values())
            what = "Microseconds (and how many copies of the gradient take as long)." if with_copies else "Microseconds."

            def cell(row):
                return number_name(row["us"]) + (f" ({number_name(row['copies'])})" if with_copies else "")

            plots = {part: bar_chart(
                part.capitalize(), self.subtitle(document["machine"]), "time / time of a copy", subjects,
                [Series(operation, [rows[subject, operation]["copies"] for subject in subjects])
                 for operation in operations], mark=Mark(1, "copy"))} if with_copies else {}
            self.section(part.capitalize(), plots, [what, ""] + table(
                [""] + operations, [[f"`{subject}`"] + [cell(rows[subject, operation]) for operation in operations]
                                    for subject in subjects]))

    def perf(self, name, document):
        if document["out_of_bounds_values"]:
            self.wrong.append(f"{name}: {document['out_of_bounds_values']} wrong values")
        if document["compressor"]:
            return self.compressed(name, document)
        rows = [{"bytes": result["size_bytes"], "form": form.replace("_", " "), **result[form]}
                for result in document["results"] for form in ("out_of_place", "in_place") if result[form]]

        def cell(row):
            return f"{row['time_us']:.4g}" + (f" ({row['nccl']['ratio']:.2f})" if "nccl" in row else "")

        title = f"{document['collective']} of {document['dtype']} by communicators, {document['ranks']} ranks"
        subtitle = self.subtitle(document["device"] or document["transport"])
        plots = {}
        if len({row["bytes"] for row in rows}) > 1:
            plots[name] = line_chart(title, subtitle, "microseconds",
                                     lines_of(rows, lambda row: row["form"], lambda row: row["time_us"]) + lines_of(
                                         [row for row in rows if "nccl" in row], lambda row: "NCCL, " + row["form"],
                                         lambda row: row["nccl"]["time_us"]), logarithmic=True)
        what = "Microseconds (and NCCL's time over it)." if "nccl" in document else "Microseconds."
        self.section(f"{title} ({name})", plots, [what, ""] + by_size(rows, lambda row: row["form"], cell, "form"))

    def compressed(self, name: str, document: dict) -> None:
        rows = [{"bytes": result["size_bytes"], **result} for result in document["results"]]
        title = f"Compressed {document['collective']}, {document['ranks']} ranks ({name})"
        cells = by_size(rows, lambda row: f"`{row.get('compressor', document['compressor'])}`",
                        lambda row: f"{row['time_us']:.4g} ({row['ratio']:.2f})", "method")
        self.section(title, {}, ["Microseconds (and the dense bytes over those sent).", "", *cells])

    def comparison(self, name, document):
        where = f"hosts with links of {document['network']}" if document["network"] else "ranks on one host"
        self.lines += [f"{document['cores']} cores, with a load of {document['load']:.1f} at the end.", ""]
        for ranks in sorted({row["ranks"] for row in document["rows"]}):
            rows = [row for row in document["rows"] if row["ranks"] == ranks]
            others = {}  # the best of them
            for row in rows:
                if not row["name"].startswith("tersum"):
                    key = row["collective"], row["bytes"]
                    others[key] = min(others.get(key, row["us"]), row["us"])
            compared = [row for row in rows if row["name"] == "tersum" and row["bytes"] and
                        (row["collective"], row["bytes"]) in others]
            title = f"Collectives between {ranks} {where}"
            plots = {f"{name}_{ranks}": line_chart(
                title, self.subtitle("medians of interleaved runs"), "time of the best other / time of Tersum",
                lines_of(compared, lambda row: row["collective"],
                         lambda row: others[row["collective"], row["bytes"]] / row["us"]),
                logarithmic=True, mark=Mark(1, "as fast as the best other"))} if compared else {}
            self.section(title, plots, ["Microseconds.", ""] + by_size(
                rows, lambda row: f"{row['collective']}, {row['name']}", lambda row: number_name(row["us"]), "operation"))


READERS = {"compressors_cuda": Report.compressors, "compare": Report.comparison,
           "tersum-bench": Report.components, "tersum-perf": Report.perf}


def main():
    if len(sys.argv) != 2 or not Path(sys.argv[1]).is_dir():
        sys.exit(__doc__.split("\n\n")[1])
    report = Report(Path(sys.argv[1]))
    for path in sorted(report.folder.glob("*.json")):
        try:
            document = json.loads(path.read_text(encoding="utf-8"))
            tool = document.get("tool") if isinstance(document, dict) else None
            if tool in READERS:
                READERS[tool](report, path.stem, document)
        except (ValueError, KeyError, IndexError) as error:
            report.wrong.append(f"{path.name}: cannot be read ({type(error).__name__}: {error})")
    if report.wrong:
        report.lines += ["## Wrong", ""] + [f"- {line}" for line in report.wrong] + [""]
    (report.folder / "summary.md").write_text("\n".join(report.lines), encoding="utf-8")
    for line in report.wrong:
        print(line, file=sys.stderr)
    return 1 if report.wrong else 0


if __name__ == "__main__":
    sys.exit(main())
