//! Tables generated from `pulsar.proto` that give every field's number, value kind and label.
//!
//! There is one static per message, named after it (`MESSAGE_ID_DATA` for `MessageIdData`).

/// The field table of one protobuf message.
#[derive(Debug)]
pub struct Message {
    /// Name of the message in the schema.
    pub name: &'static str,
    /// A bitmask of the message's required fields: the union of their `required` bits.
    pub required: u64,
    /// Every field, ascending by number.
    pub fields: &'static [Field],
}

impl Message {
    /// Returns the field with the given number, if the schema has one.
    #[must_use]
    pub fn field(&self, number: u32) -> Option<&'static Field> {
        let fields = self.fields;
        // Most messages number their fields 1, 2, 3, … without a gap.
        let guess = fields.get((number as usize).wrapping_sub(1));
        if let Some(field) = guess.filter(|field| field.number == number) {
            return Some(field);
        }
        let at = fields
            .binary_search_by_key(&number, |field| field.number)
            .ok()?;
        fields.get(at)
    }
}

/// The description of one field of a protobuf message.
#[derive(Debug)]
pub struct Field {
    /// Field number on the wire.
    pub number: u32,
    /// Name of the field in the schema.
    pub name: &'static str,
    /// The kind of the field's value.
    pub kind: Kind,
    /// Whether the field is repeated. Repeated numbers may also be packed.
    pub repeated: bool,
    /// A bit unique to this field within its message if it is required, and otherwise 0.
    pub required: u64,
}

/// Kind of a field's value.
#[derive(Debug)]
pub enum Kind {
    /// An integer or boolean.
    Varint,
    /// An enum with these known numbers.
    Enum(&'static [i32]),
    /// A double.
    Fixed64,
    /// A string, which on the wire may contain any bytes.
    String,
    /// Any bytes.
    Bytes,
    /// A nested message.
    Message(&'static Message),
}

include!(concat!(env!("OUT_DIR"), "/tables.rs"));
