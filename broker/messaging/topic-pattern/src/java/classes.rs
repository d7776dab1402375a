//! The parts of a pattern that match one character: literals, escapes and classes.

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};

use super::{Invalid, PatternParseResult, PatternParser, RegexInlineFlags, Unsupported, number};

/// Maximum number of characters in a range under the flags `iu`, because each is case-folded
/// individually. Wider ranges are unsupported.
const MAX_FOLDED: usize = 1024;

/// A part of a regex character class. Only a single character can begin or end a range.
pub(super) enum CharacterClassItem {
    Character(char),
    Set(ClassUnicode),
}

impl CharacterClassItem {
    pub(super) fn into_class(self, flags: RegexInlineFlags) -> PatternParseResult<ClassUnicode> {
        match self {
            Self::Character(c) => range(c, c, flags),
            Self::Set(class) => Ok(class),
        }
    }
}

fn class_of(ranges: &[(char, char)]) -> ClassUnicode {
    ClassUnicode::new(ranges.iter().map(|it| ClassUnicodeRange::new(it.0, it.1)))
}

pub(super) fn dot(flags: RegexInlineFlags) -> ClassUnicode {
    let terminators = [
        ('\n', '\n'),
        ('\r', '\r'),
        ('\u{85}', '\u{85}'),
        ('\u{2028}', '\u{2029}'),
    ];
    let mut class = class_of(if flags.dot_is_all { &[] } else { &terminators });
    class.negate();
    class
}

/// Returns the class of characters from `first` to `last`. Without the flag `u`, case-insensitive
/// matching applies only to ASCII.
pub(super) fn range(
    first: char,
    last: char,
    flags: RegexInlineFlags,
) -> PatternParseResult<ClassUnicode> {
    let mut class = class_of(&[(first, last)]);
    if flags.ignores_case && flags.unicode_case {
        if ClassUnicodeRange::new(first, last).len() > MAX_FOLDED {
            return Err(Unsupported(
                "a character range this wide under the flags i and u",
            ));
        }
        class.case_fold_simple();
    } else if flags.ignores_case {
        let cases =
            (first..=last.min('z')).flat_map(|c| [c.to_ascii_lowercase(), c.to_ascii_uppercase()]);
        class.union(&ClassUnicode::new(
            cases.map(|c| ClassUnicodeRange::new(c, c)),
        ));
    }
    Ok(class)
}

/// Parses a character class in the dialect of `regex-syntax`, which provides the Unicode tables.
fn look_up(class: &str) -> PatternParseResult<ClassUnicode> {
    match regex_syntax::parse(class).map(|hir| hir.into_kind()) {
        Ok(HirKind::Class(Class::Unicode(class))) => Ok(class),
        _ => Err(Unsupported(
            r"a \p other than POSIX classes, categories and scripts",
        )),
    }
}

/// The class `\p{name}`.
fn property(name: &str, flags: RegexInlineFlags) -> PatternParseResult<ClassUnicode> {
    let prefixes = ["Is", "gc=", "general_category=", "sc=", "script="];
    let value = prefixes.iter().find_map(|it| name.strip_prefix(it));
    look_up(&match (name, value.unwrap_or(name)) {
        ("Lower" | "Upper", _) if flags.ignores_case => "[[:alpha:]]".to_owned(),
        (
            "Lower" | "Upper" | "ASCII" | "Alpha" | "Digit" | "Alnum" | "Punct" | "Graph" | "Print"
            | "Blank" | "Cntrl" | "XDigit" | "Space",
            _,
        ) => format!("[[:{}:]]", name.to_ascii_lowercase()),
        ("IsAlphabetic" | "IsLetter" | "IsDigit", value) => format!(r"\p{{{value}}}"),
        (_, "Lu" | "Ll" | "Lt") if flags.ignores_case => r"\p{gc=LC}".to_owned(),
        (_, category) if category.len() <= 2 => format!(r"\p{{gc={category}}}"),
        (_, script) => format!(r"\p{{sc={script}}}"),
    })
}

impl PatternParser<'_> {
    /// Parses a character class, starting after its opening `[`.
    pub(super) fn class(&mut self) -> PatternParseResult<ClassUnicode> {
        let is_negated = self.eat("^");
        // Java releases disagree about a `&&` with a missing operand or with three operands, so
        // those are unsupported.
        let odd = Unsupported("a class with && that has not just two operands, or a further &");
        let (mut left, mut items) = (None, None::<ClassUnicode>);
        // A `]` at the start is a literal.
        while (items.is_none() && left.is_none()) || !self.eat("]") {
            if left.is_some() && self.rest.starts_with('&') {
                return Err(odd);
            } else if self.eat("&&") {
                left = Some(items.take().ok_or(odd)?);
            } else {
                let next = self.class_member()?;
                items.get_or_insert_with(ClassUnicode::empty).union(&next);
            }
        }
        let mut class = items.ok_or(odd)?;
        if let Some(left) = left {
            class.intersect(&left);
        }
        if is_negated {
            class.negate();
        }
        Ok(class)
    }

    /// Parses one member of a character class: a nested class, a range, or a single item.
    fn class_member(&mut self) -> PatternParseResult<ClassUnicode> {
        if self.eat("[:") {
            return Err(Unsupported(
                "[[:name:]], which Java and RE2 read differently",
            ));
        }
        if self.eat("[") {
            return self.nested(Self::class);
        }
        let item = self.class_item()?;
        let may_be_range = !self.rest.starts_with("-]") && !self.rest.starts_with("-[");
        match item {
            CharacterClassItem::Character(first) if may_be_range && self.eat("-") => {
                match self.class_item()? {
                    CharacterClassItem::Character(last) if first <= last => {
                        range(first, last, self.flags)
                    }
                    _ => Err(Invalid("a range does not end with a later character")),
                }
            }
            item => item.into_class(self.flags),
        }
    }

    fn class_item(&mut self) -> PatternParseResult<CharacterClassItem> {
        match (self.eat("\\"), self.next_char()?) {
            // Java treats `\v` as a single character next to a `-`, and as a set of characters
            // elsewhere.
            (true, 'v') => Err(Unsupported(r"\v within a class")),
            (true, sign) => self.escape(sign),
            (false, literal) => Ok(CharacterClassItem::Character(literal)),
        }
    }

    /// Parses an escape sequence. `sign` is the character after the backslash.
    pub(super) fn escape(&mut self, sign: char) -> PatternParseResult<CharacterClassItem> {
        let mut class = match sign.to_ascii_lowercase() {
            'd' => look_up("[0-9]"),
            'w' => look_up("[[:word:]]"),
            's' => look_up("[[:space:]]"),
            'h' => look_up(r"[ \t\xa0\u1680\u180e\u2000-\u200a\u202f\u205f\u3000]"),
            'v' => look_up(r"[\n-\r\x85\u2028\u2029]"),
            'p' if self.eat("{") => property(self.until('}')?, self.flags),
            'p' => property(&self.next_char()?.to_string(), self.flags),
            _ => {
                return self
                    .escaped_character(sign)
                    .map(CharacterClassItem::Character);
            }
        }?;
        if sign.is_ascii_uppercase() {
            class.negate();
        }
        Ok(CharacterClassItem::Set(class))
    }

    fn escaped_character(&mut self, sign: char) -> PatternParseResult<char> {
        let code = match sign {
            'a' => Some(0x07),
            't' => Some(0x09),
            'n' => Some(0x0a),
            'f' => Some(0x0c),
            'r' => Some(0x0d),
            'e' => Some(0x1b),
            '0' => (0..3).fold(None, |code, _| {
                self.append_digit(code.unwrap_or(0), 8, 0xff).or(code)
            }),
            'x' if self.eat("{") => number(self.until('}')?, 16),
            'x' => (0..2).try_fold(0, |code, _| self.append_digit(code, 16, 0xff)),
            'u' => (0..4).try_fold(0, |code, _| self.append_digit(code, 16, 0xffff)),
            'c' | 'N' | 'R' | 'X' => return Err(Unsupported(r"\c, \N, \R and \X")),
            _ if sign.is_ascii_alphanumeric() => None,
            _ => return Ok(sign),
        };
        let code = code.ok_or(Invalid("an escape is unknown or incomplete"))?;
        char::from_u32(code).ok_or(Unsupported("an escape that is not a whole character"))
    }
}
