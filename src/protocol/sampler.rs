//! Generates random messages for tests, and records the value of each field for comparison with an independent Kafka
//! codec.

use std::fmt::Display;

use crate::util::random::Random;

type Vocabulary = fn(&str) -> &'static [&'static str];

/// Chooses the values of a generated message by the names of its fields. An element has the name of its array.
pub trait FieldValues {
    /// Returns a number. It is halved until it is valid for the field.
    fn integer(&mut self, field: &str) -> i128;
    /// Returns a string.
    fn text(&mut self, field: &str) -> String;
    /// Returns a byte string.
    fn bytes(&mut self, field: &str) -> Vec<u8>;
    /// Returns the length of an array.
    fn array_length(&mut self, field: &str) -> usize;
    /// Returns whether a nullable field is null.
    fn is_null(&mut self, field: &str) -> bool;
}

/// Supplies the values of one generated message.
pub(crate) struct Sampler {
    random: Random,
    /// Fields that this version lacks keep their defaults.
    pub(super) version: i16,
    pub(super) is_flexible: bool,
    /// If set, integers are small, arrays have one element, and this function gives the strings for a field's path.
    vocabulary: Option<Vocabulary>,
    /// If set, this source chooses all values instead of `random`, and the sampler records none of them.
    pub(crate) source: Option<Box<dyn FieldValues>>,
    path: Vec<String>,
    values: Vec<(String, String)>,
}

impl Sampler {
    pub(crate) fn new(seed: u64, version: i16, is_flexible: bool) -> Self {
        Self {
            random: Random::seeded(seed),
            version,
            is_flexible,
            vocabulary: None,
            source: None,
            path: Vec::new(),
            values: Vec::new(),
        }
    }

    /// Makes it likely that a message refers to topics, partitions and nodes that exist.
    pub(crate) fn set_vocabulary(&mut self, vocabulary: Vocabulary) {
        self.vocabulary = Some(vocabulary);
    }

    /// Returns each recorded value with its path, such as `topics.0.name`.
    pub(crate) fn into_values(self) -> Vec<(String, String)> {
        self.values
    }

    /// Runs `generate` with `name` appended to the current field path.
    pub(super) fn nested(&mut self, name: &dyn Display, generate: &mut dyn FnMut(&mut Self)) {
        self.path.push(name.to_string());
        generate(self);
        self.path.pop();
    }

    /// Runs `generate` without recording its values, for fields that the other codec does not know.
    pub(super) fn unrecorded(&mut self, generate: impl FnOnce(&mut Self)) {
        let count = self.values.len();
        generate(self);
        self.values.truncate(count);
    }

    /// Passes random integers of decreasing bit width to `accept` until it returns `Some`, which means that the integer
    /// is valid for the field. Records that integer.
    pub(super) fn integer(&mut self, accept: &mut dyn FnMut(i128) -> Option<()>) {
        if let Some(source) = &mut self.source {
            let mut candidate = source.integer(field_name(&self.path));
            while accept(candidate).is_none() && candidate != 0 {
                candidate /= 2;
            }
            return;
        }
        let widths: &[u32] = if self.vocabulary.is_some() { &[2, 1] } else { &[63, 31, 15, 7, 1] };
        for &bits in widths {
            let candidate = self.random.below(1 << bits).into();
            if accept(candidate).is_some() {
                self.record(&candidate);
                return;
            }
        }
    }

    pub(super) fn bytes(&mut self) -> Vec<u8> {
        match &mut self.source {
            Some(source) => source.bytes(field_name(&self.path)),
            None => self.text().into(),
        }
    }

    pub(super) fn text(&mut self) -> String {
        if let Some(source) = &mut self.source {
            return source.text(field_name(&self.path));
        }
        if let Some(vocabulary) = self.vocabulary {
            let words = vocabulary(&self.path.join("."));
            let index = usize::try_from(self.random.below(words.len() as u64)).unwrap_or(0);
            self.record(&words[index]);
            return words[index].to_owned();
        }
        // Occasionally generate a string whose length prefix needs more than one byte.
        let repeats = if self.random.below(16) == 0 { 200 } else { 1 };
        let text = format!("s{}", self.random.below(1000)).repeat(repeats);
        self.record(&text);
        text
    }

    pub(super) fn array_length(&mut self) -> u64 {
        if let Some(source) = &mut self.source {
            return source.array_length(field_name(&self.path)) as u64;
        }
        let length = if self.vocabulary.is_some() { 1 } else { self.random.below(3) };
        if length == 0 {
            self.record(&"[]");
        }
        length
    }

    /// Decides at random whether a nullable field is null.
    pub(super) fn choose_null(&mut self) -> bool {
        if let Some(source) = &mut self.source {
            return source.is_null(field_name(&self.path));
        }
        let is_null = self.random.below(4) == 0;
        if is_null {
            self.record(&"None");
        }
        is_null
    }

    fn record(&mut self, value: &dyn Display) {
        self.values.push((self.path.join("."), value.to_string()));
    }
}

/// Returns the last part of `path` that is not an index.
fn field_name(path: &[String]) -> &str {
    path.iter().rfind(|part| part.starts_with(char::is_alphabetic)).map_or("", String::as_str)
}
