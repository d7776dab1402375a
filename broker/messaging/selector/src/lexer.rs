//! The tokens of a selector.

use crate::SelectorError;

const KEYWORDS: [&str; 11] = [
    "AND", "BETWEEN", "ESCAPE", "FALSE", "IN", "IS", "LIKE", "NOT", "NULL", "OR", "TRUE",
];
/// The operator and punctuation symbols. Longer symbols come first, so that the longest match wins.
const SYMBOLS: [&str; 15] = [
    "<>", "<=", ">=", "!=", "=", "<", ">", "+", "-", "*", "/", "%", "(", ")", ",",
];

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum SelectorToken {
    /// A keyword in capitals, or a symbol.
    Word(&'static str),
    Name(String),
    Text(String),
    /// An unsigned integer literal. A sign is a separate token.
    Integer(u64),
    Float(f64),
}

type LexerResult<'a, T> = Result<(T, &'a str), &'static str>;

/// Splits a selector into tokens, each with its byte offset.
pub(crate) fn tokens(text: &str) -> Result<Vec<(usize, SelectorToken)>, SelectorError> {
    let (mut all, mut rest) = (Vec::new(), text.trim_start());
    while !rest.is_empty() {
        let offset = text.len() - rest.len();
        let (token, after) = token(rest).map_err(|it| SelectorError::new(text, offset, it))?;
        all.push((offset, token));
        rest = after.trim_start();
    }
    Ok(all)
}

fn is_in_name(it: char) -> bool {
    it.is_alphanumeric() || matches!(it, '_' | '$')
}

fn token(text: &str) -> LexerResult<'_, SelectorToken> {
    if let Some(symbol) = SYMBOLS
        .iter()
        .find_map(|it| Some((SelectorToken::Word(it), text.strip_prefix(it)?)))
    {
        return Ok(symbol);
    }
    match text.as_bytes() {
        [b'\'', ..] => quoted(text, '\'').map(|(it, rest)| (SelectorToken::Text(it), rest)),
        [b'`', ..] => quoted(text, '`').map(|(it, rest)| (SelectorToken::Name(it), rest)),
        [b'"', ..] => Err("text must be in single quotes"),
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => number(text),
        _ if text.starts_with(is_in_name) => {
            let (name, rest) = text.split_at(text.find(|it| !is_in_name(it)).unwrap_or(text.len()));
            let keyword = KEYWORDS
                .into_iter()
                .find(|it| it.eq_ignore_ascii_case(name));
            Ok((
                keyword.map_or_else(|| SelectorToken::Name(name.into()), SelectorToken::Word),
                rest,
            ))
        }
        _ => Err("this character is not allowed here; put a name that contains it in backticks"),
    }
}

/// Scans a quoted string or name. A doubled quote character stands for one literal quote.
fn quoted(mut text: &str, quote: char) -> LexerResult<'_, String> {
    let mut parts = Vec::new();
    while let Some(inner) = text.strip_prefix(quote) {
        let (part, rest) = inner.split_once(quote).ok_or("this quote is not closed")?;
        parts.push(part);
        text = rest;
    }
    Ok((parts.join(&quote.to_string()), text))
}

/// Scans a Java numeric literal: decimal, hexadecimal or octal, with an optional type suffix.
fn number(text: &str) -> LexerResult<'_, SelectorToken> {
    let (is_hex, mut last) = (text.starts_with("0x") || text.starts_with("0X"), ' ');
    let end = text.find(|it| {
        let follows_e = matches!(std::mem::replace(&mut last, it), 'e' | 'E') && !is_hex;
        !(is_in_name(it) || it == '.' || (follows_e && matches!(it, '+' | '-')))
    });
    let (literal, rest) = text.split_at(end.unwrap_or(text.len()));
    let digits = literal.strip_suffix(['l', 'L']).unwrap_or(literal);
    let integer = |digits, radix| {
        u64::from_str_radix(digits, radix)
            .ok()
            .map(SelectorToken::Integer)
    };
    let token = if is_hex {
        integer(digits.split_at(2).1, 16)
    } else if digits.bytes().all(|it| it.is_ascii_digit()) {
        integer(digits, if digits.starts_with('0') { 8 } else { 10 })
    } else {
        let digits = literal
            .strip_suffix(['f', 'F', 'd', 'D'])
            .unwrap_or(literal);
        digits.parse().ok().map(SelectorToken::Float)
    };
    Ok((token.ok_or("this number is malformed or too large")?, rest))
}
