"""Names of topics and patterns in Java's dialect, for a comparison of the broker with `java.util.regex`."""

from itertools import product
from random import Random

NAMES = [
    *("".join(letters) for length in (1, 2, 3) for letters in product("ab", repeat=length)),
    *"ABz1_-&]^öÖα٣",
    *["aA", "Ab", "a1", "a-b", "a.b", "a b", "aöb", "öa", "abab", "aabb", "a\nb", "a\r\nb", "a\u2028b", "a\u00a0b"],
]
# The broker must apply these itself.
USUAL = [r"\Qa.\E\w", r"[\w-.]+", "a.b", r"a\p{Digit}", "(?!.*bb).*", ".*(?<!-b|a)", "((?!ab).)*", r"(.+)\1", r"(?<n>.)\k<n>", "a*+.",
         r"\p{L}+", r"a\b.*", "(a$|b$)", "(?iu)Ö", ".{2,999}"]

CHARACTERS = [*"aaabbbAB1-öÖ&]}", r"\.", r"\-", r"\<", r"\x61", r"\x{f6}", r"\u0062", r"\0141", r"\n", r"\Qa\E", r"\Q.b\E", r"\Q\E"]
SETS = [rf"\{sign}" for sign in "dDwWsShHvV"] + [r"\pL", r"\P{Ll}", r"\P{Upper}"] + [
    rf"\p{{{name}}}" for name in ("Lower", "Alpha", "Punct", "Lu", "IsLu", "Nd", "IsLatin", "sc=Greek", "IsAlphabetic", "IsDigit")]
ANCHORS = ["^", "$", r"\b", r"\B", r"\A", r"\z", r"\Z"]
FLAGS = ["(?i)", "(?iu)", "(?-i)", "(?s)", "(?sm)"]
GROUPS = ["(", "(", "(", "(?:", "(?i:", "(?=", "(?!", "(?<=", "(?<!", "(?>"]
COUNTS = ["*", "*", "+", "?", "{2}", "{0,2}", "{1,}", "{0}"]


def character_class(random: Random) -> str:
    def member() -> str:
        kinds = [CHARACTERS, SETS, ["a-z", "A-b", "0-9", "à-ÿ", "-", "^", ".", "a-z&&"]]
        return character_class(random) if random.random() < 0.1 else random.choice(random.choice(kinds))

    return random.choice(["[", "[", "[^"]) + "".join(member() for _ in range(random.randint(1, 3))) + "]"


def piece(random: Random, depth: int) -> str:
    if random.random() < 0.15:
        return random.choice(random.choice([ANCHORS, FLAGS, [".*"]]))
    if depth and random.random() < 0.35:
        opening = random.choice(GROUPS)
        atom = opening + expression(random, depth - 1) + random.choice([")", ")", r")\1"] if opening == "(" else [")"])
    else:
        atom = random.choice(random.choice([CHARACTERS, SETS, ["a", "b", "."], [character_class(random)]]))
    return atom + (random.choice(COUNTS) + random.choice(["", "", "?", "+"]) if random.random() < 0.4 else "")


def expression(random: Random, depth: int) -> str:
    return "|".join("".join(piece(random, depth) for _ in range(random.choice([0, 1, 1, 2, 2, 2, 3]))) for _ in range(random.randint(1, 2)))


def pattern(random: Random) -> str:
    """One in five has a stray character, which tries the corners of the syntax."""
    text = expression(random, 2)
    if random.random() < 0.2:
        at = random.randint(0, len(text))
        text = text[:at] + random.choice("()[]{}\\^$*+?|-&,1") + text[at:]
    return f"(?:{text})"
