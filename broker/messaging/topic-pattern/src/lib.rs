//! Patterns of topic names.
//!
//! This crate is internal: any release may change its API.

mod java;

use vela_proto::ServerError;
use vela_topic_name::base_of;

use self::java::STEP;

/// Size classes for compiled regex automata, in bytes. A pattern is charged for the smallest class
/// that it fits in. A larger pattern is matched by backtracking.
const SIZES: [usize; 4] = [16 << 10, 32 << 10, 64 << 10, 256 << 10];
/// Maximum number of backtracking steps for one topic name. Beyond this, the client must apply the
/// pattern itself.
const MAX_STEPS: usize = 2048;
/// An expression that makes each matcher step count as a backtrack, by failing once and then
/// matching. `fancy-regex` limits only the number of backtracks, and nested look-aheads can run for
/// hours without any.
const COUNTED_STEP: &str = "(?:(*FAIL)|)";
/// Bytes that one step of the backtracking matcher may leave on its stacks, whose memory the
/// matcher retains.
const STACK_BYTES: usize = 96;
/// Size of the compiled instructions for one matcher step in bytes, excluding the ranges of
/// character classes.
const PROGRAM_BYTES: usize = 1024;

/// A pattern of topic names. It must match the whole name, without the domain and without `-partition-N`.
#[derive(Debug, Clone)]
pub struct TopicPattern {
    matcher: TopicNameMatcher,
    bytes: usize,
}

#[derive(Debug, Clone)]
enum TopicNameMatcher {
    /// A finite automaton, which matches in linear time.
    Automaton(regex::Regex),
    /// A backtracking matcher, for patterns with look-around, back-references or atomic groups.
    Backtracking(Box<fancy_regex::Regex>),
}

/// The reason why this broker cannot apply a topic pattern. The client can still apply the pattern,
/// unless it is invalid.
#[derive(Debug, Copy, Clone, Eq, PartialEq, thiserror::Error)]
pub enum TopicPatternError {
    /// The pattern is invalid in Java too. Holds the reason.
    #[error("Invalid topics pattern: {0}")]
    Invalid(&'static str),
    /// The pattern uses the named construct, which the broker does not support.
    #[error(
        "This broker does not support topics patterns with {0}. Rewrite the pattern, or poll the list of topics"
    )]
    Unsupported(&'static str),
    /// Matching a topic name needs too many backtracking steps.
    #[error(
        "The topics pattern takes more than {MAX_STEPS} steps for the name of a topic. Simplify it, or poll the list of topics"
    )]
    TooManySteps,
}

impl TopicPatternError {
    /// Returns the error code for rejecting a watcher. The code for an invalid pattern is the same
    /// as in Pulsar.
    pub fn code(self) -> ServerError {
        match self {
            Self::Invalid(_) => ServerError::InvalidTopicName,
            Self::Unsupported(_) | Self::TooManySteps => ServerError::NotAllowedError,
        }
    }
}

impl TopicPattern {
    /// Compiles an expression of `java.util.regex`, with or without the prefix `persistent://`.
    ///
    /// # Errors
    /// The pattern is invalid or unsupported.
    pub fn parse(text: &str) -> Result<TopicPattern, TopicPatternError> {
        let translation = java::translate(&without_domain(text))?;
        Self::automaton(&translation).map_or_else(|| Self::backtracking(&translation), Ok)
    }

    /// Compiles the pattern into a linear-time automaton. Returns `None` if the pattern is too
    /// large, or needs backtracking.
    fn automaton(translation: &str) -> Option<Self> {
        let mut builder = regex::RegexBuilder::new(&translation.replace(STEP, ""));
        for size in SIZES {
            match builder.size_limit(size).dfa_size_limit(size).build() {
                Ok(regex) => {
                    return Some(Self {
                        matcher: TopicNameMatcher::Automaton(regex),
                        bytes: 2 * size,
                    });
                }
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(_) => break,
            }
        }
        None
    }

    fn backtracking(translation: &str) -> Result<Self, TopicPatternError> {
        let regex = fancy_regex::RegexBuilder::new(&translation.replace(STEP, COUNTED_STEP))
            .optimize(false)
            .backtrack_limit(MAX_STEPS)
            .build()
            .map_err(|_| TopicPatternError::Unsupported("a look-behind of variable length"))?;
        let program = translation.matches(STEP).count() * PROGRAM_BYTES + 4 * translation.len();
        Ok(Self {
            matcher: TopicNameMatcher::Backtracking(Box::new(regex)),
            bytes: program + MAX_STEPS * STACK_BYTES,
        })
    }

    /// The length of a pattern for `subscriptionPatternMaxLength`, in characters, without the domain that clients
    /// prepend.
    pub fn length(text: &str) -> usize {
        without_domain(text).chars().count()
    }

    /// An upper bound of the memory of the compiled pattern and its cache, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the pattern is of the smallest size class. Others can take a millisecond to compile.
    pub fn is_small(&self) -> bool {
        let [smallest, ..] = SIZES;
        self.bytes <= 2 * smallest
    }

    /// Returns the cost of matching `name`, in equivalent bytes matched against a pattern of the
    /// smallest size class. In the worst case each byte visits every state. Backtracking is charged
    /// for the maximum number of steps.
    pub fn cost(&self, name: &str) -> usize {
        let [smallest, ..] = SIZES;
        match self.matcher {
            TopicNameMatcher::Automaton(_) => (name.len() + 32) * (self.bytes / 2 / smallest),
            TopicNameMatcher::Backtracking(_) => name.len() + MAX_STEPS / 4,
        }
    }

    /// Whether the pattern matches a full topic name.
    ///
    /// # Errors
    /// [`TopicPatternError::TooManySteps`].
    pub fn matches(&self, full: &str) -> Result<bool, TopicPatternError> {
        let name = full.split_once("://").map_or(full, |(_, name)| name);
        match &self.matcher {
            TopicNameMatcher::Automaton(regex) => Ok(regex.is_match(base_of(name))),
            TopicNameMatcher::Backtracking(regex) => regex
                .is_match(base_of(name))
                .map_err(|_| TopicPatternError::TooManySteps),
        }
    }
}

/// The pattern without its domain.
fn without_domain(text: &str) -> String {
    let Some((before, rest)) = text.split_once("://") else {
        return text.to_owned();
    };
    for domain in ["non-persistent", "persistent"] {
        if let Some(flags) = before.strip_suffix(domain) {
            return format!("{flags}{rest}");
        }
    }
    // Any other expression for the domain is dropped too.
    let anchor = if before.starts_with('^') { "^" } else { "" };
    format!("{anchor}{rest}")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn matching<'a>(pattern: &str, names: &[&'a str]) -> Vec<&'a str> {
        let pattern = TopicPattern::parse(pattern).unwrap();
        let names = names.iter().copied();
        names
            .filter(|name| pattern.matches(name).unwrap())
            .collect()
    }

    #[test]
    fn a_pattern_means_the_whole_name_without_domain_and_partition() {
        let names = [
            "persistent://t/n/a1",
            "persistent://t/n/a2",
            "persistent://t/n/ba1",
            "persistent://t/n/a-partition-3",
        ];
        let all_of_a = vec![names[0], names[1], names[3]];
        for pattern in [
            "persistent://t/n/a.*",
            "^persistent://t/n/a.*$",
            "non-persistent://t/n/a.*",
            "(persistent|non-persistent)://t/n/a.*",
            "t/n/a.*",
            "(?i)persistent://t/n/A.*",
        ] {
            assert_eq!(matching(pattern, &names), all_of_a, "{pattern}");
        }
        assert_eq!(matching("a.*", &names), [""; 0]);
        assert_eq!(matching("", &names), [""; 0]);
        assert_eq!(matching("persistent://t/n/b|x", &names), [""; 0]);
        assert_eq!(matching(".*a1", &names), [names[0], names[2]]);
        assert_eq!(matching("persistent://t/n/a", &names), [names[3]]);
        assert_eq!(matching("persistent://t/n/a-partition-3", &names), [""; 0]);
        assert_eq!(matching(r"t/n/a\d", &names), [names[0], names[1]]);
        assert_eq!(
            matching(r"t/n/\p{L}+\d", &names),
            [names[0], names[1], names[2]]
        );
    }

    #[test]
    fn the_domain_does_not_count_for_the_length_of_a_pattern() {
        for (pattern, length) in [
            ("t/n/a.*", 7),
            ("persistent://t/n/a.*", 7),
            ("non-persistent://t/n/a.*", 7),
            ("^persistent://t/n/a.*$", 9),
            ("(?i)persistent://t/n/a.*", 11),
            ("(persistent|non-persistent)://t/n/a.*", 7),
            ("t/n/ü.*", 7),
        ] {
            assert_eq!(TopicPattern::length(pattern), length, "{pattern}");
        }
    }

    #[test]
    fn an_unsupported_pattern_is_told_from_an_invalid_one() {
        for pattern in ["a[", "(", "a{2,1}", "*", "x)(?:y", r"\y", "[b-a]"] {
            let error = TopicPattern::parse(pattern).unwrap_err();
            assert!(matches!(error, TopicPatternError::Invalid(_)), "{pattern}");
        }
        let (deep, large) = ("(".repeat(999), r"\pL".repeat(300));
        for pattern in [r"\X", "(?x)a", "(?<=a?)b", r"(a)*\1", &deep, &large] {
            let error = TopicPattern::parse(pattern).unwrap_err();
            assert!(
                matches!(error, TopicPatternError::Unsupported(_)),
                "{pattern}"
            );
        }
        let error = TopicPattern::parse(&large).unwrap_err().to_string();
        let limit = format!("{} KiB", java::MAX_TRANSLATION >> 10);
        assert!(error.contains(&limit), "{error}");
    }
}
