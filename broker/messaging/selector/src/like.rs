//! The patterns of `LIKE`.

use crate::SelectorEvalBudget;

#[derive(Debug, Clone, Copy, PartialEq)]
enum LikePatternItem {
    Byte(u8),
    /// The `_` wildcard, which matches exactly one character.
    Character,
    /// The `%` wildcard, which matches any sequence of characters.
    Anything,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LikePattern(Vec<LikePatternItem>);

/// Returns the text after its first UTF-8 character. A malformed character is limited to four
/// bytes.
fn advance(text: &[u8]) -> Option<&[u8]> {
    let continued = text
        .iter()
        .skip(1)
        .take(3)
        .take_while(|it| *it & 0xc0 == 0x80);
    text.get(1 + continued.count()..)
}

impl LikePattern {
    /// Parses a `LIKE` pattern. Returns `None` if the pattern ends with the escape character.
    pub(crate) fn new(text: &str, escape: Option<char>) -> Option<Self> {
        let (mut pieces, mut rest) = (Vec::new(), text.chars());
        while let Some(next) = rest.next() {
            let is_escape = Some(next) == escape;
            match if is_escape { rest.next()? } else { next } {
                '%' if !is_escape => pieces.push(LikePatternItem::Anything),
                '_' if !is_escape => pieces.push(LikePatternItem::Character),
                other => pieces.extend(
                    other
                        .encode_utf8(&mut [0; 4])
                        .bytes()
                        .map(LikePatternItem::Byte),
                ),
            }
        }
        Some(Self(pieces))
    }

    /// Returns whether `text` matches, or `None` if the budget is exhausted. A mismatch backtracks
    /// only to the last `%`, so matching is never exponential.
    pub(crate) fn matches(&self, mut text: &[u8], budget: &mut SelectorEvalBudget) -> Option<bool> {
        let (mut pieces, mut retry) = (self.0.as_slice(), None);
        loop {
            budget.spend(1)?;
            let rest = match pieces.split_off_first() {
                None if text.is_empty() => return Some(true),
                Some(LikePatternItem::Anything) if pieces.is_empty() => return Some(true),
                Some(LikePatternItem::Anything) => Some(retry.insert((pieces, text)).1),
                Some(LikePatternItem::Character) => advance(text),
                Some(LikePatternItem::Byte(byte)) => text.strip_prefix(&[*byte]),
                None => None,
            };
            if let Some(rest) = rest {
                text = rest;
                continue;
            }
            retry = retry.and_then(|(pieces, text)| Some((pieces, advance(text)?)));
            let Some(again) = retry else {
                return Some(false);
            };
            (pieces, text) = again;
        }
    }
}
