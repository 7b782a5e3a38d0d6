//! The supertrait of `LogTestExt` and `PartitionTestExt`. It keeps other crates from implementing them, so adding a
//! method to them is not a breaking change.

#[expect(unnameable_types, reason = "a trait that cannot be named cannot be implemented")]
pub trait Sealed {}
