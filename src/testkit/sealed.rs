//! Lets the extension traits gain methods, because no other crate can implement them.

#[expect(unnameable_types, reason = "a trait that cannot be named cannot be implemented")]
pub trait Sealed {}
