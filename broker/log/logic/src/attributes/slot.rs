//! The three shapes of an attribute, and the macro that declares the attributes of one owner.

use std::collections::BTreeMap;

/// The place of one attribute: a flag, an optional value, or a map whose items change separately.
pub trait Slot {
    /// What one log record says about the attribute.
    type Change;
    /// The attribute before its first change.
    const EMPTY: Self;

    /// Makes the change.
    fn apply(&mut self, change: Self::Change);
    /// Returns whether the change would have no effect.
    fn holds(&self, change: &Self::Change) -> bool;
    /// Returns the changes that lead from [`Self::EMPTY`] to this value.
    fn contents(&self) -> impl Iterator<Item = Self::Change>;
}

impl Slot for bool {
    type Change = Self;
    const EMPTY: Self = false;

    fn apply(&mut self, change: Self) {
        *self = change;
    }

    fn holds(&self, change: &Self) -> bool {
        self == change
    }

    fn contents(&self) -> impl Iterator<Item = Self> {
        self.then_some(true).into_iter()
    }
}

impl<T: Clone + PartialEq> Slot for Option<T> {
    type Change = Self;
    const EMPTY: Self = None;

    fn apply(&mut self, change: Self) {
        *self = change;
    }

    fn holds(&self, change: &Self) -> bool {
        self == change
    }

    fn contents(&self) -> impl Iterator<Item = Self> {
        self.iter().cloned().map(Some)
    }
}

impl<K: Clone + Ord, V: Clone + PartialEq> Slot for BTreeMap<K, V> {
    /// A key and its new value; `None` removes the key.
    type Change = (K, Option<V>);
    const EMPTY: Self = Self::new();

    fn apply(&mut self, (key, value): Self::Change) {
        match value {
            Some(value) => self.insert(key, value),
            None => self.remove(&key),
        };
    }

    fn holds(&self, (key, value): &Self::Change) -> bool {
        self.get(key) == value.as_ref()
    }

    fn contents(&self) -> impl Iterator<Item = Self::Change> {
        self.iter()
            .map(|(key, value)| (key.clone(), Some(value.clone())))
    }
}

/// Declares a struct with the attributes of one owner, and the enum of their changes. A row has the
/// attribute's stored number, its variant, and its field.
macro_rules! attributes {
    (
        $(#[$doc:meta])*
        $all:ident, changed by $one:ident {
            $($(#[$field_doc:meta])* $tag:literal $variant:ident $field:ident: $slot:ty,)*
        }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Eq, PartialEq)]
        pub struct $all {
            $($(#[$field_doc])* pub $field: $slot,)*
        }

        #[doc = concat!("A new value for one field of [`", stringify!($all), "`].")]
        #[derive(Clone, Debug, Eq, PartialEq)]
        pub enum $one {
            $($(#[$field_doc])* $variant(<$slot as Slot>::Change),)*
        }

        impl $all {
            pub(super) fn empty() -> &'static Self {
                static EMPTY: $all = $all { $($field: Slot::EMPTY,)* };
                &EMPTY
            }

            pub(super) fn is_empty(&self) -> bool {
                self == Self::empty()
            }

            pub(super) fn set(&mut self, change: $one) {
                match change {
                    $($one::$variant(it) => self.$field.apply(it),)*
                }
            }

            pub(super) fn holds(&self, change: &$one) -> bool {
                match change {
                    $($one::$variant(it) => self.$field.holds(it),)*
                }
            }

            pub(super) fn contents(&self, mut each: impl FnMut($one)) {
                $(self.$field.contents().map($one::$variant).for_each(&mut each);)*
            }

            pub(super) fn bytes(&self, each: usize) -> usize {
                let mut bytes = 0;
                self.contents(|it| bytes += each + it.encoded_len());
                bytes
            }
        }

        impl Value for $one {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant(it) => {
                        out.push($tag);
                        it.put(out);
                    })*
                }
            }

            fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self> {
                match r.u8()? {
                    $($tag => Value::take(r).map(Self::$variant),)*
                    _ => Err(RecordDecodeError::UnknownAttribute),
                }
            }

            fn encoded_len(&self) -> usize {
                1 + match self {
                    $(Self::$variant(it) => it.encoded_len(),)*
                }
            }
        }
    };
}
pub(super) use attributes;
