use proptest::prelude::*;

use super::*;

const PROPERTIES: &str = "region=us region=eu n=90 m=100 x=1.5 y=1.50 on=True i=7 i_jsmtype=int s=7 s_jsmtype=string \
    bad=z bad_jsmtype=long a-b=it's word=_größe JMSCorrelationID=YWJj JMSMessageId=ID:1 JMSConnectionID=c";

fn message(properties: &str) -> Headers<'_> {
    let mut message = Headers::default();
    let pairs = properties.split(' ').filter_map(|it| it.split_once('='));
    message
        .properties
        .extend(pairs.map(|(name, value)| (name.as_bytes(), value.as_bytes())));
    (message.key, message.event_time, message.sequence_id) = (Some(&b"k"[..]), 5, 6);
    message
}

fn matches(text: &str, properties: &str) -> Option<bool> {
    Selector::parse(text)
        .unwrap()
        .unwrap()
        .matches(&message(properties), &mut SelectorEvalBudget::default())
}

#[test]
fn conditions_are_true_false_or_unknown() {
    let true_ones = r"region = 'eu'; region <> 'us'; region in ('x', 'eu', 'a'); n >= 90; n = '90'; n < m; x * 2 = 3; on; on = TRUE
        i / 2 = 3; i / 2. = 3.5; i % 4 = 3; 1 + 2 * 3 = i; 10 - 2 - 1 = i; -i < -6; i = 07; 010 = 8; 0x1e-23 = i; 70e-1 = 7L
        i > -9223372036854775808; i BETWEEN 7 AND 7; i NOT BETWEEN none AND 6; `a-b` = 'it''s'; none IS NULL; bad IS NULL
        word LIKE '\_gr__e' ESCAPE '\'; none = 1 OR on; TRUE OR TRUE AND FALSE; NOT i = 8; region < 'f'
        JMSXGroupID = 'k'; JMSTimestamp = 5; JMSXGroupSeq = 6; JMSPriority = 4; JMSDeliveryMode = 'PERSISTENT'
        JMSCorrelationID = 'abc'; JMSMessageID = 'ID:1'; JMSExpiration = 0; x <> y";
    let false_ones = "region = 'EU'; s = 7; s <> 7; i = '7'; n = '090'; region > 1; none = 1 AND FALSE; i IS NULL
        region NOT BETWEEN 1 AND 2; region NOT IN ('eu'); region NOT LIKE 'e%'";
    let unknown_ones =
        "Region = 'eu'; none <> 1; none; none + 1 > 0; i / 0 = 1; none NOT IN ('a'); none LIKE '%'
        none = 1 AND TRUE; none = 1 OR FALSE; i BETWEEN none AND 8";
    for (all, expected) in [
        (true_ones, [true, false]),
        (false_ones, [false, true]),
        (unknown_ones, [false; 2]),
    ] {
        for text in all.split([';', '\n']) {
            let got = [text, &format!("NOT ({text})")].map(|it| matches(it, PROPERTIES).unwrap());
            assert_eq!(got, expected, "{text}");
        }
    }
}

#[test]
fn an_error_has_its_place() {
    let all = "region = ^= 1; größe = ^\"x\"; a = ^'x; a ^b; (a^; a = 1 AND^; a AND ^1; ^'x'; a + ^'x' > 1; a = ^NULL; a NOT ^b; \
        a IN (^); a LIKE ^'!' ESCAPE '!'; a LIKE '' ESCAPE ^'ab'; a = ^09; a = ^9223372036854775808; a^.b = 1; ^a-b = 'x'; ^a-b IN ('x')";
    for marked in all.split("; ") {
        let error = Selector::parse(&marked.replace('^', "")).unwrap_err();
        assert_eq!(
            Some(error.at - 1),
            marked.chars().position(|it| it == '^'),
            "{marked}: {error}"
        );
    }
}

#[test]
fn length_depth_and_work_have_limits() {
    for (open, close) in [("(", ")"), ("NOT ", ""), ("-", "")] {
        let nested = |depth| {
            Selector::parse(&format!(
                "{}a = 1{}",
                open.repeat(depth),
                close.repeat(depth)
            ))
        };
        assert!(nested(32).is_ok() && nested(33).is_err() && nested(2000).is_err());
    }
    assert_eq!(
        matches(&format!("{}0 = 4000", "1+".repeat(4000)), ""),
        Some(true)
    );
    assert!(Selector::parse(&"a".repeat(LENGTH_MAX + 1)).is_err());
    let long = format!("a={}", "x".repeat(100_000));
    assert_eq!(
        matches(&format!("a LIKE '{}y'", "%x".repeat(1000)), &long),
        Some(false)
    );
    assert_eq!(
        matches(&format!("a LIKE '%{}y'", "x".repeat(1000)), &long),
        None
    );
}

#[test]
fn the_keys_of_jms_decide_what_a_filter_takes() {
    for (keys, takes, is_ignored) in [
        ("selector=n>90", true, true),
        ("filtering=true selector=", true, false),
        ("filtering=true selector=n>90", false, false),
        ("filtering=true selector=n>89", true, false),
        (
            "filtering=true selector=n>89 destination.type=queue",
            false,
            false,
        ),
        ("filtering=true filter.JMSConnectionID=c", false, false),
        ("filtering=true filter.JMSConnectionID=d", true, false),
    ] {
        let pairs = keys.split(' ').filter_map(|it| it.split_once('='));
        let pairs =
            Vec::from_iter(pairs.map(|(key, value)| (format!("jms.{key}"), value.to_owned())));
        let got = JmsMessageFilter::read(&pairs, true)
            .unwrap()
            .matches(&message(PROPERTIES), &mut SelectorEvalBudget::default());
        assert_eq!(
            (got, JmsMessageFilter::is_ignored(&pairs, true)),
            (Some(takes), is_ignored),
            "{keys}"
        );
        assert!(!JmsMessageFilter::read(&pairs, false).unwrap().selects());
    }
}

proptest! {
    #[test]
    fn like_agrees_with_a_regular_expression(pattern in "[aö€%_]{0,6}", texts in prop::collection::vec("[aö€]{0,6}", 30)) {
        let regex = regex::Regex::new(&format!("^{}$", pattern.replace('%', ".*").replace('_', "."))).unwrap();
        for text in texts {
            prop_assert_eq!(matches(&format!("a LIKE '{pattern}'"), &format!("a={text}")), Some(regex.is_match(&text)));
        }
    }
}
