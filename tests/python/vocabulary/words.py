"""The words of a format, and which of them were met."""

import re
import tomllib
from pathlib import Path


class Words:
    """A word is a name, a kind, a version or a field. Each belongs to a group, and has the layout of what follows it."""

    def __init__(self, format_number: int) -> None:
        data = tomllib.loads(Path(__file__).with_name(f"format_{format_number}.toml").read_text())
        self.layouts: dict[str, str] = data["layouts"]
        self._groups: dict[str, dict[str, str]] = data["words"]
        for messages in data["fields"].values():
            for message, text in messages.items():
                parts = (field.partition("=") for field in text.split())
                self._groups[message] = {name: layout or "rest" for name, _, layout in parts}
        #: The pattern that each word has matched, by its group and itself.
        self._met: dict[tuple[str, str], str] = {}

    def layout(self, group: str, word: str) -> str | None:
        """None if the format does not have the word."""
        patterns = self._groups[group]
        pattern = self._met.get((group, word)) or next((each for each in patterns if re.fullmatch(each, word, re.DOTALL)), None)
        if pattern is None:
            return None
        self._met[group, word] = pattern
        return patterns[pattern]

    def unmet(self, group: str) -> set[str]:
        return set(self._groups[group]) - {pattern for (its, _), pattern in self._met.items() if its == group}
