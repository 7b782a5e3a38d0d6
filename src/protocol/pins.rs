//! Checks each stored type against its *pins*, the lines of `pins.txt` that spell out its bytes.
//!
//! The macros that declare a stored type also declare a test with that type's name, so no type can lack its pins.

use bytes::Bytes;

use super::{Encoder, Field, decode_prefix};
use crate::util::pinned_bytes::hex;

const PINS: &str = include_str!("pins.txt");
const RULE: &str = "released data must stay readable: keep the lines of src/protocol/pins.txt, give a new field a tag \
                    and a new variant an unused kind, and add a line for it";

/// One line of `pins.txt`: a label, an optional version such as `v3`, and the fields as `name=hex` or `name@tag=hex`. A
/// `+` after the version marks it as flexible, and the default is `v0+`.
struct Pin {
    /// The name of a struct, or `Enum::Variant=kind`.
    label: &'static str,
    version: i16,
    is_flexible: bool,
    /// The name of each field, with `@tag` if it is tagged, and its bytes.
    fields: Vec<(&'static str, Vec<u8>)>,
}

impl Pin {
    fn parse(line: &'static str) -> Self {
        let mut words = line.split(' ');
        let mut pin = Self { label: words.next().unwrap(), version: 0, is_flexible: true, fields: Vec::new() };
        for word in words {
            if let Some((name, bytes)) = word.split_once('=') {
                pin.fields.push((name, hex(bytes)));
            } else {
                pin.is_flexible = word.ends_with('+');
                pin.version = word.trim_matches(['v', '+']).parse().unwrap();
            }
        }
        pin
    }

    fn has_field(&self, name: &str) -> bool {
        self.fields.iter().any(|(pinned, _)| *pinned == name)
    }

    /// Joins the fields by the rules in [`super::stored`].
    fn bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Some((_, kind)) = self.label.split_once('=') {
            bytes.push(kind.parse().unwrap());
        }
        let mut tagged = Vec::new();
        let mut tag_count = 0;
        for (name, value) in &self.fields {
            let Some((_, tag)) = name.split_once('@') else {
                bytes.extend(value);
                continue;
            };
            tag_count += 1;
            put_varint(tag.parse().unwrap(), &mut tagged);
            put_varint(value.len(), &mut tagged);
            tagged.extend(value);
        }
        if self.is_flexible {
            put_varint(tag_count, &mut bytes);
            bytes.extend(tagged);
        }
        bytes
    }

    fn assert_round_trip(&self, value: &mut dyn Field) {
        let expected = self.bytes();
        let mut input = Bytes::from(expected.clone());
        let result = decode_prefix(value, self.version, self.is_flexible, &mut input);
        assert_eq!(result, Ok(()), "the pinned bytes of {} cannot be read; {RULE}", self.label);
        let mut encoder = Encoder::for_record(self.version, self.is_flexible);
        value.write(&mut encoder);
        assert_eq!(encoder.finish_record(), expected, "{} is written differently; {RULE}", self.label);
    }
}

fn put_varint(mut value: usize, bytes: &mut Vec<u8>) {
    while value >= 0x80 {
        bytes.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
}

/// Checks the type `name`. `layouts` has the label and the declared fields of a struct, or of each variant of an enum.
pub(crate) fn check(name: &str, layouts: &[(&str, &[&str])], new_value: &dyn Fn() -> Box<dyn Field>) {
    let lines = PINS.lines().filter(|line| line.split([' ', ':']).next() == Some(name));
    let pins: Vec<Pin> = lines.map(Pin::parse).collect();
    for pin in &pins {
        let label = pin.label;
        let Some((_, declared)) = layouts.iter().find(|(declared, _)| *declared == label) else {
            panic!("{label} no longer exists; {RULE}");
        };
        let declared: Vec<&str> = declared.iter().copied().filter(|field| pin.has_field(field)).collect();
        let pinned: Vec<&str> = pin.fields.iter().map(|(field, _)| *field).collect();
        assert_eq!(declared, pinned, "the fields of {label} have changed; {RULE}");
        pin.assert_round_trip(&mut *new_value());
    }
    for (label, fields) in layouts {
        let own_pins: Vec<&Pin> = pins.iter().filter(|pin| pin.label == *label).collect();
        assert!(!own_pins.is_empty(), "{label} has no pin; {RULE}");
        for field in *fields {
            assert!(own_pins.iter().any(|pin| pin.has_field(field)), "{field} of {label} has no pin; {RULE}");
        }
    }
}
