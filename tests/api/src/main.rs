//! Prints the public items in a JSON file from rustdoc, one per line.

use std::collections::BTreeSet;
use std::error::Error;

/// Methods of standard traits. The line for the implementation of the trait already implies them.
const IMPLIED_METHODS: [&str; 7] = ["clone", "cmp", "default", "eq", "fmt", "hash", "partial_cmp"];
/// Traits that users cannot name, or that depend on the private fields of dependencies.
const IGNORED_TRAITS: [&str; 5] = ["Freeze", "RefUnwindSafe", "StructuralPartialEq", "UnsafeUnpin", "UnwindSafe"];

fn main() -> Result<(), Box<dyn Error>> {
    let path = std::env::args().nth(1).ok_or("usage: taffrail-api RUSTDOC_JSON")?;
    let api = public_api::Builder::from_rustdoc_json(path).omit_blanket_impls(true).build()?;
    // The methods of a type are listed again for each of its re-exports.
    let mut printed = BTreeSet::new();
    for item in api.items() {
        let line = item.to_string().replace("taffrail::", "");
        if is_ignored(&line) || printed.contains(&line) {
            continue;
        }
        println!("{line}");
        printed.insert(line);
    }
    Ok(())
}

fn is_ignored(line: &str) -> bool {
    let is_method = |name: &str| line.contains(&format!("::{name}(")) || line.contains(&format!("::{name}<__"));
    let is_trait = |name: &str| line.contains(&format!("::{name} for "));
    IMPLIED_METHODS.into_iter().any(is_method) || IGNORED_TRAITS.into_iter().any(is_trait)
}
