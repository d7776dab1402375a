//! Translates the dialect of `java.util.regex` into that of the crates `regex` and `fancy-regex`.
//!
//! The result has no flags and no named classes, because their meaning differs between the
//! dialects. Where Java's result depends on its matcher's implementation, a pattern is rejected as
//! unsupported rather than approximated.

mod classes;

use regex_syntax::hir::ClassUnicode;

use super::TopicPatternError::{self, Invalid, Unsupported};

/// Maximum nesting depth of groups and character classes. Deeper patterns are unsupported.
const MAX_DEPTH: usize = 20;
/// Maximum size of a translated pattern in bytes, with all character classes expanded. Larger
/// patterns are unsupported.
pub(super) const MAX_TRANSLATION: usize = 64 << 10;
/// A placeholder in the translated pattern that marks where a backtracking matcher counts a step:
/// before each atom, and in each iteration of a repetition.
pub(super) const STEP: char = '\0';

// Definitions, in Java's regex dialect, of the anchors that the Rust crates lack or define
// differently.
const LINE_START: &str = r"(?!\z)(?<![^\n\r\x85\u2028\u2029])(?!(?<=\r)\n)";
const LINE_END: &str = r"(?!.)(?!(?<=\r)\n)";
const LAST_LINE_END: &str = r"(?=(?:\r\n|[\n\r\x85\u2028\u2029])?\z)(?!(?<=\r)\n)";
const WORD_BOUNDARY: &str = r"(?<=\w)(?!\w)|(?<!\w)(?=\w)";
const NO_WORD_BOUNDARY: &str = r"(?<=\w)(?=\w)|(?<!\w)(?!\w)";

type PatternParseResult<T> = Result<T, TopicPatternError>;

/// Translates a Java regex into an expression that matches the same texts as `Pattern.matches`. The
/// result contains [`STEP`] markers.
pub(super) fn translate(pattern: &str) -> PatternParseResult<String> {
    let pattern = without_quotes(pattern);
    let mut parser = PatternParser {
        rest: &pattern,
        ..PatternParser::default()
    };
    parser.alternatives()?;
    if !parser.rest.is_empty() {
        return Err(Invalid("a ) closes no group"));
    }
    if parser.has_atomic && parser.repeats_empty {
        return Err(Unsupported(
            "atomic matching beside a repetition of what may be empty",
        ));
    }
    Ok(format!(r"\A(?:{})\z", parser.out))
}

/// Replaces the characters between `\Q` and `\E` by escapes.
fn without_quotes(pattern: &str) -> String {
    let (mut out, mut chars) = (String::new(), pattern.chars());
    while let Some(c) = chars.next() {
        match (c, chars.as_str().strip_prefix('Q')) {
            ('\\', Some(rest)) => {
                let (quoted, rest) = rest.split_once(r"\E").unwrap_or((rest, ""));
                out.extend(quoted.chars().map(escaped));
                chars = rest.chars();
            }
            ('\\', None) => out.extend([c].into_iter().chain(chars.next())),
            _ => out.push(c),
        }
    }
    out
}

fn escaped(c: char) -> String {
    format!(r"\x{{{:x}}}", u32::from(c))
}

/// The Java regex flags `i`, `u`, `s` and `m`, which a pattern can set inline.
#[derive(Copy, Clone, Default)]
struct RegexInlineFlags {
    ignores_case: bool,
    unicode_case: bool,
    dot_is_all: bool,
    multiline: bool,
}

struct CaptureGroup<'a> {
    name: Option<&'a str>,
    /// Whether a back-reference may refer to the group: it is closed, and not inside a repetition,
    /// a look-around or an atomic group. Java does not always restore such nested groups when it
    /// backtracks.
    is_referable: bool,
}

/// A parser that translates a Java regex. Methods that translate a part of the pattern return
/// whether that part can match the empty string.
#[derive(Default)]
struct PatternParser<'a> {
    rest: &'a str,
    out: String,
    flags: RegexInlineFlags,
    depth: usize,
    groups: Vec<CaptureGroup<'a>>,
    has_atomic: bool,
    /// Whether the pattern repeats something that can be empty. Matchers try empty iterations in
    /// different orders, which atomic groups make observable.
    repeats_empty: bool,
}

impl<'a> PatternParser<'a> {
    fn eat(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn next_char(&mut self) -> PatternParseResult<char> {
        let mut chars = self.rest.chars();
        let next = chars.next();
        self.rest = chars.as_str();
        next.ok_or(Invalid("it ends within a group, a class or an escape"))
    }

    /// Consumes and returns the text before `end`, and also consumes `end`.
    fn until(&mut self, end: char) -> PatternParseResult<&'a str> {
        let (text, rest) = (self.rest.split_once(end)).ok_or(Invalid("a { or < is not closed"))?;
        self.rest = rest;
        Ok(text)
    }

    /// Takes a digit and appends it to `number`, unless the result would be above `most`.
    fn append_digit(&mut self, number: u32, radix: u32, most: u32) -> Option<u32> {
        let digit = self.rest.chars().next()?.to_digit(radix)?;
        let longer = Some(number * radix + digit).filter(|it| *it <= most)?;
        self.next_char().ok().and(Some(longer))
    }

    fn nested<T>(
        &mut self,
        parse: impl FnOnce(&mut Self) -> PatternParseResult<T>,
    ) -> PatternParseResult<T> {
        if self.depth == MAX_DEPTH {
            return Err(Unsupported("groups or classes nested this deeply"));
        }
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    fn ends_alternative(&self) -> bool {
        self.rest.is_empty() || self.rest.starts_with(['|', ')'])
    }

    fn alternatives(&mut self) -> PatternParseResult<bool> {
        let mut any_is_empty = false;
        loop {
            let (start, mut is_empty) = (self.out.len(), true);
            while !self.ends_alternative() {
                is_empty &= self.piece()?;
                if self.out.len() > MAX_TRANSLATION {
                    return Err(Unsupported(
                        "character classes that expand to more than 64 KiB",
                    ));
                }
            }
            if self.out.len() == start {
                self.out.push(STEP);
            }
            any_is_empty |= is_empty;
            if !self.eat("|") {
                return Ok(any_is_empty);
            }
            self.out.push('|');
        }
    }

    /// Translates an atom and its quantifier.
    fn piece(&mut self) -> PatternParseResult<bool> {
        let (start, first_group) = (self.out.len(), self.groups.len());
        self.out.push(STEP);
        let is_empty = match self.next_char()? {
            '(' => match self.nested(Self::group)? {
                Some(is_empty) => is_empty,
                None => return Ok(true),
            },
            other => self.atom(other)?,
        };
        let Some((least, most)) = self.quantifier()? else {
            return Ok(is_empty);
        };
        // Java ends a repetition at its first empty iteration, even below the minimum count.
        if is_empty && least > 1 {
            return Err(Unsupported("a counted repetition of what may be empty"));
        }
        let is_optional = (least, most) == (0, Some(1));
        let most = most.map_or(String::new(), |it| it.to_string());
        let (atom, count) = (self.out.split_off(start), format!("{{{least},{most}}}"));
        let is_possessive = self.eat("+");
        let piece = if is_possessive {
            format!("{STEP}(?>(?>{atom}){count})")
        } else if self.eat("?") {
            format!("{STEP}(?:{atom}){count}?")
        } else {
            format!("{STEP}(?:{atom}){count}")
        };
        self.out.push_str(&piece);
        self.has_atomic |= is_possessive;
        self.repeats_empty |= is_empty && !is_optional;
        if is_possessive || is_empty || !is_optional {
            self.hide_groups(first_group);
        }
        Ok(is_empty || least == 0)
    }

    /// Parses an optional quantifier, and returns its minimum and maximum repetition count.
    fn quantifier(&mut self) -> PatternParseResult<Option<(u32, Option<u32>)>> {
        for (sign, least, most) in [("?", 0, Some(1)), ("*", 0, None), ("+", 1, None)] {
            if self.eat(sign) {
                return Ok(Some((least, most)));
            }
        }
        if !self.eat("{") {
            return Ok(None);
        }
        let text = self.until('}')?;
        let (least, most) = text.split_once(',').unwrap_or((text, text));
        match (number(least, 10), number(most, 10)) {
            (Some(least), None) if most.is_empty() => Ok(Some((least, None))),
            (Some(least), Some(most)) if least <= most => Ok(Some((least, Some(most)))),
            _ => Err(Invalid("a repetition is not {N}, {LEAST,} or {LEAST,MOST}")),
        }
    }

    fn atom(&mut self, first: char) -> PatternParseResult<bool> {
        let class = match first {
            '*' | '+' | '?' => return Err(Invalid("a *, + or ? has nothing to repeat")),
            '{' => return Err(Unsupported("a { that has nothing to repeat")),
            '^' if self.flags.multiline => return self.expand(LINE_START),
            '^' => return self.anchor(r"\A"),
            // This `$` ends a top-level alternative, so the match ends here and no line terminator
            // can follow.
            '$' if self.depth == 0 && self.ends_alternative() => return self.anchor(r"\z"),
            '$' if self.flags.multiline => return self.expand(LINE_END),
            '$' => return self.expand(LAST_LINE_END),
            '.' => classes::dot(self.flags),
            '[' => self.nested(Self::class)?,
            '\\' => match self.next_char()? {
                'A' | 'G' => return self.anchor(r"\A"),
                'z' => return self.anchor(r"\z"),
                'Z' => return self.expand(LAST_LINE_END),
                'b' if self.eat("{g}") => return Err(Unsupported(r"\b{g}")),
                'b' => return self.expand(WORD_BOUNDARY),
                'B' => return self.expand(NO_WORD_BOUNDARY),
                sign @ ('1'..='9' | 'k') => return self.back_reference(sign),
                sign => self.escape(sign)?.into_class(self.flags)?,
            },
            literal => classes::range(literal, literal, self.flags)?,
        };
        write_class(&mut self.out, &class);
        Ok(false)
    }

    fn anchor(&mut self, translation: &str) -> PatternParseResult<bool> {
        self.out.push_str(translation);
        Ok(true)
    }

    /// Translates an anchor by parsing its `definition`, an equivalent expression in Java's regex
    /// dialect.
    fn expand(&mut self, definition: &str) -> PatternParseResult<bool> {
        let mut inner = PatternParser {
            rest: definition,
            ..PatternParser::default()
        };
        inner.alternatives()?;
        self.anchor(&format!("(?:{})", inner.out))
    }

    /// Translates a group, starting after its `(`. Returns `None` if the group only sets flags,
    /// which last until the enclosing group ends.
    fn group(&mut self) -> PatternParseResult<Option<bool>> {
        let (outer_flags, first_group) = (self.flags, self.groups.len());
        let special = ["?=", "?!", "?<=", "?<!", "?>"]
            .into_iter()
            .find(|it| self.eat(it));
        let kind = match special {
            Some(kind) => kind,
            // Pulsar also accepts RE2's `(?P<name>` syntax for named groups.
            None if self.eat("?<") || self.eat("?P<") => {
                let name = Some(self.until('>')?);
                self.open_capture(name)
            }
            None if self.eat("?") => match self.set_flags()? {
                ':' => "?:",
                _ => return Ok(None),
            },
            None => self.open_capture(None),
        };
        self.out.extend(["(", kind]);
        let is_empty = self.alternatives()?;
        if !self.eat(")") {
            return Err(Invalid("a ( is not closed"));
        }
        self.out.push(')');
        self.flags = outer_flags;
        self.has_atomic |= kind == "?>";
        if special.is_some() {
            self.hide_groups(first_group);
        } else if let ("", Some(own)) = (kind, self.groups.get_mut(first_group)) {
            own.is_referable = true;
        }
        Ok(Some(is_empty || special.is_some_and(|kind| kind != "?>")))
    }

    /// Registers a capture group, and returns the text that follows its `(` in the translation.
    /// That is empty, because translated groups are only numbered.
    fn open_capture(&mut self, name: Option<&'a str>) -> &'static str {
        self.groups.push(CaptureGroup {
            name,
            is_referable: false,
        });
        ""
    }

    fn hide_groups(&mut self, first: usize) {
        for group in self.groups.iter_mut().skip(first) {
            group.is_referable = false;
        }
    }

    /// Parses inline flags, and returns the `:` or `)` that ends them.
    fn set_flags(&mut self) -> PatternParseResult<char> {
        let mut is_on = true;
        loop {
            match self.next_char()? {
                'i' => self.flags.ignores_case = is_on,
                'u' => self.flags.unicode_case = is_on,
                's' => self.flags.dot_is_all = is_on,
                'm' => self.flags.multiline = is_on,
                '-' if is_on => is_on = false,
                'c' | 'd' | 'x' | 'U' => return Err(Unsupported("the flags c, d, x and U")),
                end @ (':' | ')') => return Ok(end),
                _ => return Err(Invalid("a (? has an unknown flag")),
            }
        }
    }

    /// Translates a back-reference. `sign` is the `k` or the first digit after the backslash.
    fn back_reference(&mut self, sign: char) -> PatternParseResult<bool> {
        let index = match sign.to_digit(10) {
            Some(mut number) => {
                while let Some(longer) = self.append_digit(number, 10, self.groups.len() as u32) {
                    number = longer;
                }
                Some(number as usize - 1)
            }
            None if self.eat("<") => {
                let name = Some(self.until('>')?);
                self.groups.iter().position(|group| group.name == name)
            }
            None => None,
        };
        let index = index.ok_or(Invalid(r"a \k names no group"))?;
        if self.flags.ignores_case {
            return Err(Unsupported("a back-reference that ignores case"));
        }
        if !self.groups.get(index).is_some_and(|it| it.is_referable) {
            return Err(Unsupported(
                "a back-reference to a later or repeated group, or into a look-around or atomic one",
            ));
        }
        self.out.push_str(&format!(r"\k<{}>", index + 1));
        Ok(true)
    }
}

/// Parses an unsigned number, rejecting a leading `+`.
fn number(digits: &str, radix: u32) -> Option<u32> {
    (u32::from_str_radix(digits, radix).ok()).filter(|_| !digits.starts_with('+'))
}

fn write_class(out: &mut String, class: &ClassUnicode) {
    let write = |out: &mut String, c: char| match c.is_alphanumeric() {
        true => out.push(c),
        false => out.push_str(&escaped(c)),
    };
    match class.ranges() {
        [] => out.push_str(r"[^\x00-\x{10ffff}]"),
        [one] if one.start() == one.end() => write(out, one.start()),
        ranges => {
            out.push('[');
            for range in ranges {
                write(out, range.start());
                out.push('-');
                write(out, range.end());
            }
            out.push(']');
        }
    }
}
