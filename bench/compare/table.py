"""The results as a table: for a terminal, and in Markdown."""

from . import figures

# Title, name of the figure, what to divide by, digits.
COLUMNS = (
    ("msg/s", "achieved", 1, 0),
    ("part of a core %", "broker_share", 0.01, 1),
    ("broker CPU s/M", "broker_cpu", 1, 2),
    ("x floor", "times_floor", 1, 2),
    ("x bare loop", "times_bare_loop", 1, 2),
    ("publish p50 ms", "publish_p50", 1, 2),
    ("publish p99 ms", "publish_p99", 1, 2),
    ("publish p99.9 ms", "publish_p999", 1, 2),
    ("delivery p50 ms", "delivery_p50", 1, 2),
    ("delivery p99 ms", "delivery_p99", 1, 2),
    ("RSS MiB", "rss", 1 << 20, 0),
    ("load CPU s/M", "load_cpu", 1, 2),
)


def rows(runs, p99_limit_ms):
    """Header and one row for each variant and rate."""
    table = [["variant", "offered", "runs", *(title for title, *_ in COLUMNS), "saturated", "throttled"]]
    for (variant, rate), group in figures.cells(figures.with_multiples(runs)).items():
        cell = figures.summary(group, p99_limit_ms)
        row = [variant, offered(rate, cell), f"{cell['valid']} of {len(group)}"]
        table.append([*row, *texts(cell, COLUMNS), saturated(cell), cell["throttled"] or "-"])
    return table


def texts(cell, columns):
    """The figures of a cell, one for each column."""
    out = []
    for _, name, unit, digits in columns:
        value = cell["figures"].get(name)
        out.append(figures.Spread(value.median / unit, value.low / unit, value.high / unit).text(digits) if value else "-")
    return out


def offered(rate, cell):
    if rate:
        return f"{rate:,}"
    value = cell["figures"].get("offered")
    return value.text(0) if value else "all it takes"


def saturated(cell):
    if not cell["valid"]:
        return "-"
    count, sides = cell["saturated"]["runs"], cell["saturated"]["sides"]
    if not count:
        return "no"
    return " and ".join(sides) + ("" if count == cell["valid"] else f" ({count} of {cell['valid']})")


def markdown(table):
    lines = ["| " + " | ".join(row) + " |" for row in table]
    lines.insert(1, "|" + "---|" * len(table[0]))
    return "\n".join(lines) + "\n"


def plain(table):
    """Turned over, a column for each variant: lines stay short, whatever the number of figures."""
    return lines(list(zip(*table)))


def lines(table: list[list[str]], left: int = 1) -> str:
    """A row for each; the first columns are texts."""
    widths = [max(len(row[i]) for row in table) for i in range(len(table[0]))]
    return "\n".join("  ".join(cell.ljust(width) if i < left else cell.rjust(width) for i, (cell, width) in enumerate(zip(row, widths))).rstrip()
                     for row in table) + "\n"


def at(rate: int | None) -> str:
    """Names a rate behind a variant; None is the scenario's."""
    return "" if rate is None else f" at {rate:,}/s" if rate else " at full window"


def progress(run):
    """One line about a run that has just ended."""
    achieved, cost, p99 = (run.figures.get(key) for key in ("achieved", "broker_cpu", "publish_p99"))
    shown = [f"{value:,.{digits}f} {unit}" for value, digits, unit in ((achieved, 0, "msg/s"), (cost, 2, "CPU s/M"), (p99, 2, "ms publish p99")) if value is not None]
    return f"{run.variant}{at(run.rate)}: {run.state}{': ' + run.reason if run.reason else ''}  {', '.join(shown)}"


def exclusions(runs):
    out = [f"- {run.variant}{at(run.rate)}, repetition {run.repetition}: {run.state}: {run.reason or 'no reason given'}"
           for run in figures.excluded(runs)]
    return "\n".join(out) + "\n" if out else ""
