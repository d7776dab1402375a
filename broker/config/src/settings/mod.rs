//! The table of all settings. Each group has a file with a macro that appends its rows to those of
//! the preceding groups, so that together they form one flat [`Settings`] struct.

#[macro_use]
mod authentication;
#[macro_use]
mod authorization;
#[macro_use]
mod bucket;
#[macro_use]
mod cluster;
#[macro_use]
mod functions;
#[macro_use]
mod machine;
#[macro_use]
mod network;
#[macro_use]
mod policies;
#[macro_use]
mod replication;
#[macro_use]
mod scalable;
#[macro_use]
mod subscriptions;
#[macro_use]
mod tls;
#[macro_use]
mod topics;

use vela_limiter::Mode;

use super::*;
use crate::SubTypes;

macro_rules! range {
    () => {
        None
    };
    ($low:literal, $high:literal) => {
        Some(($low, $high))
    };
}

macro_rules! settings {
    ([$subject:ident $($others:ident)*] $($gathered:tt)*) => {
        $subject! { [$($others)*] $($gathered)* }
    };
    ([] $(
        $(#[doc = $doc:literal])+
        $field:ident: $type:ty = $default:expr,
        $name:literal $(in $low:literal..=$high:literal)? $(as $unit:literal)? $(aka $alias:literal)? $(, $dynamic:ident)?;
    )+) => {
        /// The value of every setting, as plain data.
        #[derive(Clone, PartialEq)]
        pub struct Settings {
            $( $(#[doc = $doc])+ pub $field: $type, )+
            /// The source of each value.
            pub sources: Sources,
            /// Not a user setting. Set for the internal broker of `vela undelete`, which shows
            /// policies but enforces none.
            pub ignores_policies: bool,
        }

        impl Default for Settings {
            fn default() -> Self {
                Self { $( $field: $default, )+ sources: Sources::default(), ignores_policies: false }
            }
        }

        /// All settings in the order in which they are shown.
        pub static DEFINITIONS: &[Definition] = &[
            $( Definition {
                name: $name,
                field: stringify!($field),
                aliases: &[$($alias)?],
                unit: concat!($($unit)?),
                doc: concat!($($doc),+),
                dynamic: matches!(concat!($(stringify!($dynamic))?).as_bytes(), b"dynamic"),
                range: range!($($low, $high)?),
                allowed: <$type as Value>::allowed,
                fault: <$type as Value>::fault,
                set: |settings, text, range| match <$type as Value>::parse(text, range) {
                    Some(value) => { settings.$field = value; true }
                    None => false,
                },
                get: |settings| settings.$field.show(),
            }, )+
        ];
    };
}

settings! {[
    network
    tls
    authentication
    topics
    subscriptions
    authorization
    policies
    machine
    bucket
    cluster
    replication
    scalable
    functions
]}

/// Formats the values through their definitions, which hide secrets.
impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let values = DEFINITIONS.iter().map(|it| (it.field, it.get(self)));
        f.debug_map().entries(values).finish()
    }
}
