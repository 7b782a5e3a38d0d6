//! Generates random messages for tests, and records the value of each field for comparison with an independent Kafka
//! codec.

use std::fmt::Display;

use crate::util::random::Random;

pub(crate) struct Sampler {
    random: Random,
    /// Fields that this version lacks keep their defaults.
    pub(super) version: i16,
    pub(super) is_flexible: bool,
    path: Vec<String>,
    values: Vec<(String, String)>,
}

impl Sampler {
    pub(crate) fn new(seed: u64, version: i16, is_flexible: bool) -> Self {
        Self { random: Random::seeded(seed), version, is_flexible, path: Vec::new(), values: Vec::new() }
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
        for bits in [63, 31, 15, 7, 1] {
            let candidate = self.random.below(1 << bits).into();
            if accept(candidate).is_some() {
                self.record(&candidate);
                return;
            }
        }
    }

    pub(super) fn text(&mut self) -> String {
        // Occasionally generate a string whose length prefix needs more than one byte.
        let repeats = if self.random.below(16) == 0 { 200 } else { 1 };
        let text = format!("s{}", self.random.below(1000)).repeat(repeats);
        self.record(&text);
        text
    }

    pub(super) fn array_length(&mut self) -> u64 {
        let length = self.random.below(3);
        if length == 0 {
            self.record(&"[]");
        }
        length
    }

    /// Decides at random whether a nullable field is null.
    pub(super) fn choose_null(&mut self) -> bool {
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
