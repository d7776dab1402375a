"""What a broker did during one overload, and the table and the chart of `scripts/compare under-overload`."""

import html
import math
import statistics
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from . import chart, table

#: Seconds for which the healthy client waits for missing messages after its last send.
LAST_WAIT = 10


@dataclass
class Timeline:
    """Times are seconds since the overload began."""

    #: The time of each sample, and the memory in MiB.
    memory: list[tuple[float, float]] = field(default_factory=list)
    #: When each healthy message was due, and the seconds until its delivery; None if it had not come at the end.
    waits: list[tuple[float, float | None]] = field(default_factory=list)
    #: When the broker's process ended by itself, and why.
    exit: tuple[float, str] | None = None

    def peak_mib(self) -> float:
        return max(mib for _, mib in self.memory)

    def delivered(self, begin: float = -math.inf, end: float = math.inf) -> list[float]:
        """The waits of the messages that were due in a period and came."""
        return [wait for due, wait in self.waits if wait is not None and begin <= due < end]

    def missing(self) -> list[float]:
        """When the messages that had not come at the end were due."""
        return [due for due, wait in self.waits if wait is None]

    def longest_by_second(self) -> list[tuple[float, float]]:
        seconds = sorted({math.floor(due) for due, wait in self.waits if wait is not None})
        return [(second + 0.5, max(self.delivered(second, second + 1))) for second in seconds]

    def service(self, seconds: float) -> str:
        """How the healthy client fared: its median wait in an overload of `seconds`, and its longest wait from then on."""
        if self.exit:
            return f"**broker {self.exit[1]} after {self.exit[0]:.0f} s**"
        if self.missing():
            return f"**{len(self.missing())} messages waited over {LAST_WAIT} s**"
        return f"{duration(statistics.median(self.delivered(0, seconds)))} / {duration(max(self.delivered(0)))}"


#: By the title of an overload, and then by broker.
Timelines = Mapping[str, Mapping[str, Timeline]]


def duration(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 0.9995 else f"{seconds:.1f} s"


def brokers_of(timelines: Timelines) -> list[str]:
    return list(dict.fromkeys(name for row in timelines.values() for name in row))


def markdown(timelines: Timelines, seconds: float) -> str:
    brokers = brokers_of(timelines)
    rows = [["overload", *(f"{name}: peak memory" for name in brokers), *(f"{name}: median / longest wait" for name in brokers)]]
    for title, row in timelines.items():
        rows.append([title, *(f"{row[name].peak_mib():,.0f} MiB" if name in row else "" for name in brokers),
                     *(row[name].service(seconds) if name in row else "" for name in brokers)])
    return str(table.markdown(rows))


LEFT, PANEL_WIDTH, GAP, HEIGHT = 72, 250, 24, 580
#: The top and the bottom of each row of panels.
MEMORY_ROW, WAIT_ROW = (140, 300), (346, 506)
#: The marks of the logarithmic axis of waits, each ten times the one before.
WAIT_MARKS, LEAST_WAIT = ("1 ms", "10 ms", "100 ms", "1 s", "10 s", "100 s"), 0.001
# Everything is drawn in `currentColor`. The chart has its own background, so it is readable on a page of the other theme too.
STYLE = """<style>
svg { color: #1f2328 } .paper { color: #ffffff } .faint { color: #59636e } .grid { color: #d8dde3 } .band { color: #f1f3f5 }
.Vela { color: #0072b2 } .Pulsar { color: #c85200 }
@media (prefers-color-scheme: dark) {
svg { color: #e6edf3 } .paper { color: #0d1117 } .faint { color: #9ea7b3 } .grid { color: #343b45 } .band { color: #1b212a }
.Vela { color: #56b4e9 } .Pulsar { color: #f5a03c }
}
</style>"""
BOLD = ' font-weight="bold"'

Scale = Callable[[float], float]


def label(x: float, y: float, words: str, anchor: str = "start", kind: str = "ink", more: str = "") -> str:
    return chart.text(round(x, 1), round(y, 1), words, anchor, "currentColor", f' class="{kind}"{more}')


def line(places: list[tuple[float, float]], kind: str, width: float = 2) -> str:
    """Pulsar's lines are dashed as well, for readers who cannot tell the colours apart."""
    points = " ".join(f"{x:.1f},{y:.1f}" for x, y in places)
    dashes = ' stroke-dasharray="6 2"' if kind == "Pulsar" else ""
    return f'<polyline points="{points}" class="{kind}" fill="none" stroke="currentColor" stroke-width="{width}"{dashes}/>'


def box(x: float, y: float, width: float, height: float, kind: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" class="{kind}" fill="currentColor"/>'


def cross(x: float, y: float, kind: str) -> str:
    return f'<path d="M{x - 5:.1f} {y - 5:.1f}l10 10m0 -10l-10 10" class="{kind}" stroke="currentColor" stroke-width="3"/>'


class OverloadChart:
    """A column for each overload, with memory above and the healthy client's waits below. All columns have the same axes."""

    def __init__(self, timelines: Timelines, before: float, seconds: float, after: float) -> None:
        self.timelines, self.begin, self.seconds, self.end = timelines, -before, seconds, seconds + after
        most = max(each.peak_mib() for row in timelines.values() for each in row.values())
        self.memory_axis = chart.Axis(chart.marks(most), MEMORY_ROW[1], MEMORY_ROW[0])
        self.width = LEFT + max(3, len(timelines)) * (PANEL_WIDTH + GAP)

    @staticmethod
    def wait_at(seconds: float) -> float:
        part = math.log10(max(seconds, LEAST_WAIT) / LEAST_WAIT) / (len(WAIT_MARKS) - 1)
        return WAIT_ROW[1] + (WAIT_ROW[0] - WAIT_ROW[1]) * min(part, 1)

    def marks(self) -> list[tuple[float, str]]:
        """The height and the label of each grid line."""
        return [*((self.memory_axis.at(mark), f"{mark:,.0f}") for mark in self.memory_axis.marks),
                *((self.wait_at(LEAST_WAIT * 10**power), words) for power, words in enumerate(WAIT_MARKS))]

    def curves(self, name: str, timeline: Timeline, x: Scale) -> list[str]:
        memory = [(x(at), self.memory_axis.at(mib)) for at, mib in timeline.memory if self.begin <= at <= self.end]
        waits = [(x(at), self.wait_at(wait)) for at, wait in timeline.longest_by_second() if self.begin <= at <= self.end]
        parts = [line(memory, name), line(waits, name)]
        if timeline.exit and memory:
            across, down = memory[-1]
            middle = min(max(across, x(self.begin) + PANEL_WIDTH / 3), x(self.end) - PANEL_WIDTH / 3)
            parts += [cross(across, down, name), label(middle, max(down - 10, MEMORY_ROW[0]), timeline.exit[1], "middle", name, BOLD)]
        if missing := timeline.missing():
            top = WAIT_ROW[0] + (0 if name == "Pulsar" else 24)
            first, last = (x(min(max(at, self.begin), self.end)) for at in (missing[0], missing[-1]))
            parts += [box(first, top - 2, max(last - first, 2), 5, name),
                      label(x(self.end), top + 18, "not delivered" if timeline.exit else "still waiting at the end", "end", name, BOLD)]
        return parts

    def column(self, left: float, title: str) -> list[str]:
        def x(at: float) -> float:
            return left + PANEL_WIDTH * (at - self.begin) / (self.end - self.begin)

        parts = [label(left + PANEL_WIDTH / 2, 98, title, "middle", more=f' font-size="14"{BOLD}')]
        for top, bottom in (MEMORY_ROW, WAIT_ROW):
            parts.append(box(x(0), top, x(self.seconds) - x(0), bottom - top, "band"))
        parts += [line([(left, y), (left + PANEL_WIDTH, y)], "grid", 1) for y, _ in self.marks()]
        step = chart.marks(self.end)[1]
        parts += [label(x(step * n), WAIT_ROW[1] + 18, f"{step * n:g}", "middle", "faint") for n in range(math.ceil(self.end / step))]
        parts.append(label(left + PANEL_WIDTH / 2, WAIT_ROW[1] + 36, "seconds since the overload began", "middle", "faint"))
        for name, timeline in self.timelines[title].items():
            parts += self.curves(name, timeline, x)
        return parts

    def svg(self, title: str, caption: str) -> str:
        parts = [box(0, 0, self.width, HEIGHT, "paper"), label(16, 30, title, more=f' font-size="17"{BOLD}'),
                 label(16, MEMORY_ROW[0] - 14, "Memory of the broker, MiB (Pulsar's includes its Java heap)", more=BOLD),
                 label(16, WAIT_ROW[0] - 14, "Longest wait of a healthy client, from send to delivery (logarithmic scale)", more=BOLD),
                 label(16, HEIGHT - 12, caption, kind="faint", more=' font-size="12"'),
                 *(label(LEFT - 8, y + 4, words, "end", "faint") for y, words in self.marks())]
        across = 16
        for name in brokers_of(self.timelines):
            parts += [line([(across, 56), (across + 30, 56)], name, 3), label(across + 38, 60, name, kind=name, more=BOLD)]
            across += 105
        parts += [box(across, 47, 30, 18, "band"), label(across + 38, 60, "during the overload. Lower is better in both rows.")]
        for number, overload in enumerate(self.timelines):
            parts += self.column(LEFT + number * (PANEL_WIDTH + GAP), overload)
        head = (f'<svg xmlns="http://www.w3.org/2000/svg" width="{self.width}" height="{HEIGHT}" viewBox="0 0 {self.width} {HEIGHT}" '
                'role="img" font-family="sans-serif" font-size="13">')
        return "\n".join([head, f"<title>{html.escape(title)}</title>", STYLE, *parts, "</svg>"]) + "\n"
