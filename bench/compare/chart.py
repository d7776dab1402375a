"""The chart of `scripts/compare ticks`: publish latency against CPU time, as SVG."""

import html
import math
from dataclasses import dataclass

WIDTH, HEIGHT = 760, 460
LEFT, RIGHT, TOP, BOTTOM = 64, 730, 76, 404
INK, FAINT, GRID = "#222222", "#666666", "#e2e2e2"
# Colours that colour-blind readers tell apart; p99 is dashed as well.
SERIES = (("p50", "#0072b2", "none"), ("p99", "#d55e00", "6 4"))
# The room of a point's label.
LABEL_HEIGHT, DIGIT_WIDTH = 14, 7


@dataclass(frozen=True)
class Point:
    """CPU seconds per million messages, and latencies in milliseconds, at a tick in microseconds."""

    tick: int
    cpu: float
    p50: float
    p99: float


@dataclass(frozen=True)
class Axis:
    """From 0 at the coordinate `start` to the last mark at `end`."""

    marks: list[float]
    start: float
    end: float

    def at(self, value: float) -> float:
        return round(self.start + (self.end - self.start) * value / self.marks[-1], 1)


def marks(most: float) -> list[float]:
    """Round values from 0 to beyond `most`, with room for a label."""
    reach = most * 1.06 or 1
    unit = 10 ** math.floor(math.log10(reach / 8))
    step = next(unit * factor for factor in (1, 2, 5, 10) if reach / (unit * factor) <= 8)
    return [step * number for number in range(math.ceil(reach / step) + 1)]


def text(x: float, y: float, words: str, anchor: str = "middle", colour: str = INK, more: str = "") -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" fill="{colour}"{more}>{html.escape(words)}</text>'


def frame(x: Axis, y: Axis, caption: str) -> list[str]:
    out = [f'<rect width="{WIDTH}" height="{HEIGHT}" fill="#ffffff"/>',
           text(LEFT, 28, "Publish latency against CPU time, by --tick-us", "start", more=' font-size="16" font-weight="bold"'),
           text(LEFT, 48, caption, "start", FAINT)]
    for mark in x.marks:
        out += [f'<path d="M{x.at(mark)} {TOP}V{BOTTOM}" stroke="{GRID if mark else FAINT}"/>', text(x.at(mark), BOTTOM + 18, f"{mark:g}")]
    for mark in y.marks:
        out += [f'<path d="M{LEFT} {y.at(mark)}H{RIGHT}" stroke="{GRID if mark else FAINT}"/>',
                text(LEFT - 8, y.at(mark) + 4, f"{mark:g}", "end")]
    return [*out, text((LEFT + RIGHT) / 2, BOTTOM + 42, "CPU seconds per million messages"),
            text(-(TOP + BOTTOM) / 2, 22, "publish latency, ms", more=' transform="rotate(-90)"')]


def curve(places: list[tuple[float, float]], colour: str, dashes: str) -> list[str]:
    line = " ".join(f"{x},{y}" for x, y in places)
    return [f'<polyline points="{line}" fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"/>',
            *(f'<circle cx="{x}" cy="{y}" r="4" fill="{colour}"/>' for x, y in places)]


def labels(points: list[Point], places: list[tuple[float, float]], colour: str, below: bool) -> list[str]:
    """Each point's tick, above it to the right or below it to the left. A label that would cover another moves up."""
    out = []
    taken: list[tuple[float, float]] = []
    across, down, anchor = (-6, 15, "end") if below else (6, -7, "start")
    width = DIGIT_WIDTH * max(len(f"{point.tick:,} µs") for point in points)
    for point, (x, y) in sorted(zip(points, places, strict=True), key=lambda pair: -pair[1][1]):
        y = min(y + down, BOTTOM - 3)
        while any(abs(x - other_x) < width and abs(y - other_y) < LABEL_HEIGHT for other_x, other_y in taken):
            y -= 1
        taken.append((x, y))
        out.append(text(x + across, y, f"{point.tick:,} µs", anchor, colour, ' font-size="12"'))
    return out


def svg(points: list[Point], caption: str) -> str:
    """At least one point, in the order of their ticks. Both axes begin at 0."""
    x = Axis(marks(max(point.cpu for point in points)), LEFT, RIGHT)
    y = Axis(marks(max(point.p99 for point in points)), BOTTOM, TOP)
    parts = frame(x, y, caption)
    for number, (name, colour, dashes) in enumerate(SERIES):
        places = [(x.at(point.cpu), y.at(getattr(point, name))) for point in points]
        height = 44 - 20 * number
        parts += [*curve(places, colour, dashes), *labels(points, places, colour, name == "p50"), text(RIGHT, height + 4, name, "end"),
                  f'<path d="M{RIGHT - 66} {height}h32" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"/>']
    head = (f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" '
            'font-family="sans-serif" font-size="13">')
    return "\n".join([head, f"<title>Publish latency against CPU time: {html.escape(caption)}</title>", *parts, "</svg>"]) + "\n"
