//! A selector, and after a line break the batch that it is applied to.

use vela_codec::headers::Headers;
use vela_selector::{Selector, SelectorEvalBudget};

/// No message matches both a selector and its negation.
pub fn run(data: &[u8]) {
    let mut parts = data.splitn(2, |it| *it == b'\n');
    let text = String::from_utf8_lossy(parts.next().unwrap());
    let (Ok(Some(selector)), negation) = (
        Selector::parse(&text),
        Selector::parse(&format!("NOT ({text})")),
    ) else {
        return;
    };
    let (mut message, mut rest) = (Headers::default(), parts.next().or(Some(&[])));
    message.properties = vec![
        (b"a", b"7"),
        (b"b", b"true"),
        (b"c", b"x\xff\x80y"),
        (b"d", b"1e9"),
        (b"d_jsmtype", b"double"),
    ];
    while let Some(batch) = rest {
        let matches =
            |it: &Selector| it.matches(&message, &mut SelectorEvalBudget::default()) == Some(true);
        assert!(!(matches(&selector) && negation.iter().flatten().any(matches)));
        rest = message.read_batched(batch);
    }
}
