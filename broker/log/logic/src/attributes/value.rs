//! The binary encoding of attribute values: little-endian numbers, and a 32-bit length before each
//! string and list.

use crate::fields::{BinaryFieldReader, put_len, put_text};
use crate::{Position, RecordDecodeError};

pub(super) type Decoded<T> = Result<T, RecordDecodeError>;

/// A value that an attribute can hold.
pub(super) trait Value: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self>;
    /// Returns the number of bytes that [`Self::put`] appends.
    fn encoded_len(&self) -> usize;
}

/// Implements [`Value`] for a struct or tuple, as the named fields one after the other.
macro_rules! value_of_fields {
    ($name:ident { $($field:ident),* }) => {
        impl Value for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self> {
                Ok(Self { $($field: Value::take(r)?),* })
            }

            fn encoded_len(&self) -> usize {
                0 $(+ self.$field.encoded_len())*
            }
        }
    };
}
pub(super) use value_of_fields;

macro_rules! value_of_numbers {
    ($($number:ty),*) => {$(
        impl Value for $number {
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }

            fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self> {
                r.array().map(Self::from_le_bytes)
            }

            fn encoded_len(&self) -> usize {
                size_of::<Self>()
            }
        }
    )*};
}

value_of_numbers!(i32, u32, i64, u64);
value_of_fields!(Position { ledger, entry });

impl Value for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self> {
        match r.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(RecordDecodeError::UnreadableAttribute),
        }
    }

    fn encoded_len(&self) -> usize {
        1
    }
}

impl Value for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_text(out, self);
    }

    fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self> {
        r.text().map(str::to_owned)
    }

    fn encoded_len(&self) -> usize {
        4 + self.len()
    }
}

impl<T: Value> Value for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|it| it.put(out));
    }

    fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self> {
        bool::take(r)?.then(|| T::take(r)).transpose()
    }

    fn encoded_len(&self) -> usize {
        1 + self.as_ref().map_or(0, T::encoded_len)
    }
}

impl<T: Value> Value for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_len(out, self.len());
        self.iter().for_each(|it| it.put(out));
    }

    fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self> {
        (0..r.count(1)?).map(|_| T::take(r)).collect()
    }

    fn encoded_len(&self) -> usize {
        4 + self.iter().map(T::encoded_len).sum::<usize>()
    }
}

impl<A: Value, B: Value> Value for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(r: &mut BinaryFieldReader<'_>) -> Decoded<Self> {
        Ok((A::take(r)?, B::take(r)?))
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len() + self.1.encoded_len()
    }
}
