//! Reads the wire format directly: to price a message before it is decoded, and to show the fields
//! that have no descriptor.

use std::collections::BTreeMap;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};

use super::descriptors::NestedField;
use crate::budget::{Budget, ChargedText, DEPTH_MAX, TOO_DEEP, TOO_SHORT};
use crate::primitive::printable;

/// Estimated memory of each decoded value, and of the first field of each message.
const VALUE_BYTES: usize = 2 * size_of::<prost_reflect::Value>();
const MESSAGE_BYTES: usize = 768;

/// One occurrence of a field. Its bytes exclude a length prefix.
struct Occurrence<'a> {
    number: u32,
    wire: WireType,
    bytes: &'a [u8],
}

fn next<'a>(rest: &mut &'a [u8], budget: &mut Budget<'_>) -> Result<Occurrence<'a>, String> {
    let (number, wire) = decode_key(rest).map_err(|error| error.to_string())?;
    let mut bytes = *rest;
    skip_field(wire, number, rest, DecodeContext::default()).map_err(|it| it.to_string())?;
    // A group has no length, so it is read again at each level of nesting.
    let is_group = wire == WireType::StartGroup;
    budget.work(
        16 + if is_group {
            8 * (bytes.len() - rest.len())
        } else {
            0
        },
    )?;
    let end = match wire {
        WireType::StartGroup => rest.len() + prost::encoding::key_len(number),
        _ => rest.len(),
    };
    bytes = bytes
        .get(..bytes.len().saturating_sub(end))
        .ok_or(TOO_SHORT)?;
    if wire == WireType::LengthDelimited {
        decode_varint(&mut bytes).map_err(|_| TOO_SHORT)?;
    }
    Ok(Occurrence {
        number,
        wire,
        bytes,
    })
}

/// Charges the memory that decoding a message takes. Returns whether a nested message has a field
/// that its descriptor lacks.
pub(super) fn charge(
    message: &MessageDescriptor,
    mut bytes: &[u8],
    depth: usize,
    budget: &mut Budget<'_>,
) -> Result<bool, String> {
    if depth >= DEPTH_MAX {
        return Err(TOO_DEEP.into());
    }
    budget.spend(if bytes.is_empty() { 0 } else { MESSAGE_BYTES })?;
    let mut has_unknown = false;
    while !bytes.is_empty() {
        let found = next(&mut bytes, budget)?;
        let (field, size) = (message.get_field(found.number), found.bytes.len());
        // Setting a field of a oneof clears each of the others.
        let oneof = field.as_ref().and_then(|it| it.containing_oneof());
        budget.work(oneof.map_or(0, |it| 8 * it.fields().len()))?;
        budget.spend(VALUE_BYTES)?;
        has_unknown |= field.is_none() && depth > 0;
        match field.map(|it| it.kind()) {
            Some(Kind::Message(inner)) => {
                // The library copies a well-known type, such as Struct, to format it.
                let is_copied = inner.full_name().starts_with("google.protobuf.");
                budget.spend(if is_copied { MESSAGE_BYTES + size } else { 0 })?;
                has_unknown |= charge(&inner, found.bytes, depth + 1, budget)?;
            }
            None if found.wire == WireType::StartGroup => budget.spend(size * MESSAGE_BYTES / 2)?,
            None | Some(Kind::String | Kind::Bytes) => budget.spend(2 * size)?,
            Some(_) if found.wire != WireType::LengthDelimited => {}
            Some(packed) => budget.spend(match packed.wire_type() {
                WireType::SixtyFourBit => size / 8 * VALUE_BYTES,
                WireType::ThirtyTwoBit => size / 4 * VALUE_BYTES,
                _ => found.bytes.iter().filter(|it| **it < 0x80).count() * VALUE_BYTES,
            })?,
        }
    }
    Ok(has_unknown)
}

/// Writes the chosen fields of a message as a JSON object, named by `names` or else by number.
/// Their types are guessed, as `protoc --decode_raw` does.
pub(super) fn write_by_number(
    mut bytes: &[u8],
    is_chosen: &dyn Fn(u32) -> bool,
    names: &BTreeMap<u32, NestedField>,
    depth: usize,
    out: &mut ChargedText<'_, '_>,
) -> Result<(), String> {
    let mut fields = BTreeMap::<u32, Vec<Occurrence<'_>>>::new();
    while !bytes.is_empty() {
        let found = next(&mut bytes, out.budget)?;
        if is_chosen(found.number) {
            out.budget.spend(VALUE_BYTES)?;
            fields.entry(found.number).or_default().push(found);
        }
    }
    out.push(b"{")?;
    for (index, (number, all)) in fields.iter().enumerate() {
        let known = names.get(number);
        let is_list = all.len() > 1 || known.is_some_and(|it| it.is_repeated);
        out.push(if index > 0 { b"," } else { b"" })?;
        out.push_json(&known.map_or(number.to_string(), |it| it.name.clone()))?;
        out.push(if is_list { b":[" } else { b":" })?;
        for (index, found) in all.iter().enumerate() {
            out.push(if index > 0 { b"," } else { b"" })?;
            write_guess(found, known.is_some(), depth, out)?;
        }
        out.push(if is_list { b"]" } else { b"" })?;
    }
    out.push(b"}")
}

fn is_well_formed(mut bytes: &[u8], budget: &mut Budget<'_>) -> Result<bool, String> {
    while !bytes.is_empty() {
        if next(&mut bytes, budget).is_err() {
            // Fail if it was the budget that ended the reading.
            return budget.work(0).map(|()| false);
        }
    }
    Ok(true)
}

fn write_guess(
    found: &Occurrence<'_>,
    is_message: bool,
    depth: usize,
    out: &mut ChargedText<'_, '_>,
) -> Result<(), String> {
    let mut bytes = found.bytes;
    out.budget.work(bytes.len())?;
    // A message that begins with a string in field 1 begins with a line feed.
    let text = printable(bytes).filter(|it| !is_message && !it.starts_with('\n'));
    match (found.wire, text) {
        (WireType::Varint, _) => {
            let number = decode_varint(&mut bytes).map_err(|_| TOO_SHORT)?;
            out.push_json(&number.cast_signed())
        }
        (WireType::ThirtyTwoBit | WireType::SixtyFourBit, _) => out.push_hex(bytes),
        (WireType::LengthDelimited, Some(text)) => out.push_json(text),
        _ if depth < DEPTH_MAX && is_well_formed(bytes, out.budget)? => {
            write_by_number(bytes, &|_| true, &BTreeMap::new(), depth + 1, out)
        }
        _ => out.push_hex(bytes),
    }
}
